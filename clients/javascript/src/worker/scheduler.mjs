// Chooses the next calls of the handler, within one replica's concurrency. Pure.

import { inStreamOrder } from "./entry.mjs";

/** @import { Entry } from "./entry.mjs" */
/** @import { Call, Policy } from "./policy.mjs" */
/** @import { Window } from "./window.mjs" */

/** The running calls of all partitions. */
export class Scheduler {
  /** @type {Set<Call>} */
  running = new Set();
  /** When a batch or a trial that `start` has held back is due. */
  wakeAtMs = Infinity;
  #policy;
  #concurrency;
  #batchWaitMs;
  #ackWaitMs;

  /**
   * @param {Policy} policy
   * @param {number} concurrency
   * @param {number} batchWaitMs
   * @param {number} ackWaitMs
   */
  constructor(policy, concurrency, batchWaitMs, ackWaitMs) {
    this.#policy = policy;
    this.#concurrency = concurrency;
    this.#batchWaitMs = batchWaitMs;
    this.#ackWaitMs = ackWaitMs;
  }

  /**
   * Return as many new calls as the order and the policy allow, the oldest first.
   *
   * @param {Window[]} windows
   * @param {number} nowMs
   * @returns {Call[]}
   */
  start(windows, nowMs) {
    this.wakeAtMs = Infinity;
    windows = windows.filter((it) => it.size && it.mayStart(nowMs));
    if (!windows.length) return [];
    const calls = [...this.running].filter((it) => !it.isAtBarrier);
    // A call that has lasted this long neither kills the process nor tests the destination.
    const recent = calls.filter((it) => nowMs < it.beganAtMs + this.#ackWaitMs);
    if (calls.length >= this.#concurrency || recent.some((it) => it.batch[0].suspicion)) return [];
    if (this.#policy.isOpen) return this.#startTrial(windows, recent, nowMs);
    const free = Math.min(this.#concurrency - calls.length, this.#policy.maxCalls - recent.length);
    let ready = windows.map((window) => ({ window, batch: this.#nextBatch(window, nowMs) }));
    const started = [];
    while (started.length < free) {
      ready = ready.filter((it) => it.batch.length);
      if (!ready.length) break;
      const oldest = ready.reduce((a, b) => (a.batch[0].seq <= b.batch[0].seq ? a : b));
      const { window, batch } = oldest;
      if (batch[0].suspicion) {
        return recent.length || started.length ? started : [this.#begin(window, batch, nowMs)];
      }
      started.push(this.#begin(window, batch, nowMs));
      if (started.length < free) oldest.batch = this.#nextBatch(window, nowMs);
    }
    return started;
  }

  /** @param {Call} call */
  end(call) {
    this.running.delete(call);
    for (const entry of call.batch) if (entry.state !== "done") entry.state = "waiting";
  }

  /**
   * @param {Window[]} windows
   * @param {Call[]} recent
   * @param {number} nowMs
   */
  #startTrial(windows, recent, nowMs) {
    const heads = inStreamOrder(windows.flatMap((it) => [...it.heads()]));
    if (!heads.length) return [];
    const [entry, atMs] = this.#policy.nextTrial(heads, recent, nowMs);
    if (atMs > nowMs) {
      this.wakeAtMs = atMs;
      return [];
    }
    const isOldest = entry === heads[0];
    const window = /** @type {Window} */ (windows.find((it) => it.holds(entry)));
    const batch = isOldest ? this.#nextBatch(window, nowMs) : [entry];
    if (!batch.length || (entry.suspicion && recent.length)) return [];
    this.wakeAtMs = nowMs; // the first probe may run beside this call
    return [this.#begin(window, batch, nowMs, isOldest ? "oldest" : "probe")];
  }

  /**
   * @param {Window} window
   * @param {number} nowMs
   */
  #nextBatch(window, nowMs) {
    const batch = window.nextBatch(nowMs);
    if (!window.isPinned || !batch.length || batch.length >= batch[0].batchLimit) return batch;
    const dueAtMs = batch[0].receivedAtMs + this.#batchWaitMs;
    if (dueAtMs <= nowMs) return batch;
    this.wakeAtMs = Math.min(this.wakeAtMs, dueAtMs);
    return [];
  }

  /**
   * @param {Window} window
   * @param {Entry[]} batch
   * @param {number} nowMs
   * @param {Call["role"]} role
   */
  #begin(window, batch, nowMs, role = "regular") {
    for (const entry of batch) entry.state = "running";
    const call = { window, batch, beganAtMs: nowMs, role, isAtBarrier: batch[0].isShared };
    this.running.add(call);
    return call;
  }
}
