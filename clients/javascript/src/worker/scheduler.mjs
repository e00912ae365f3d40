// Chooses the next calls of the handler, within one replica's concurrency. Pure.
//
// Changes that haven't failed alone go first, the oldest first. Retries get one call ahead of them, so
// that they don't starve, and one more for each retry that succeeds, so that the oldest changes catch
// up after an outage. Otherwise they get at most half of the concurrency, so that slow failures leave
// room for the next new change. Without a pin, JetStream times the retries, so each delivery starts at
// once.

import { Front } from "./window.mjs";

/** @import { Entry } from "./entry.mjs" */
/** @import { Call, Policy } from "./policy.mjs" */
/** @import { Window } from "./window.mjs" */

/**
 * Each batch must be started before the next is chosen.
 *
 * @typedef {Generator<{window: Window, batch: Entry[]}>} Batches
 */

/** The running calls of all partitions. */
export class Scheduler {
  /** @type {Set<Call>} */
  running = new Set();
  /** When a call that `start` has held back is due. */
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
   * Return as many new calls as the order and the policy allow.
   *
   * @param {Window[]} windows
   * @param {number} nowMs
   * @returns {Call[]}
   */
  start(windows, nowMs) {
    this.wakeAtMs = Infinity;
    windows = windows.filter((it) => it.size && it.mayStart(nowMs));
    if (!windows.length) return [];
    const free = this.#concurrency - [...this.running].filter((it) => !it.isAtBarrier).length;
    if (free <= 0 || this.#recent(nowMs).some((it) => it.batch[0].suspicion)) return [];
    if (!this.#isDue(this.#policy.limitedUntilMs, nowMs)) return [];
    const started = [];
    for (const { window, batch } of this.#batches(windows, nowMs)) {
      const { suspicion, role, isShared } = batch[0];
      if (suspicion && this.#recent(nowMs).length) break;
      for (const entry of batch) entry.state = "running";
      const call = { window, batch, beganAtMs: nowMs, role, isAtBarrier: isShared };
      this.running.add(call);
      if (started.push(call) === free || suspicion) break;
    }
    return started;
  }

  /** @param {Call} call */
  end(call) {
    this.running.delete(call);
    for (const entry of call.batch) if (entry.state !== "done") entry.state = "waiting";
  }

  /**
   * A call that has outlasted `ack_wait` neither kills the process nor tests anything.
   *
   * @param {number} nowMs
   */
  #recent(nowMs) {
    const sinceMs = nowMs - this.#ackWaitMs;
    return [...this.running].filter((it) => it.beganAtMs > sinceMs && !it.isAtBarrier);
  }

  /** @param {number} nowMs */
  #mayRepeat(nowMs) {
    return this.#recent(nowMs).filter((it) => it.role !== "new").length < this.#policy.maxRepeats;
  }

  /**
   * @param {number} atMs
   * @param {number} nowMs
   */
  #isDue(atMs, nowMs) {
    if (atMs > nowMs) this.wakeAtMs = Math.min(this.wakeAtMs, atMs);
    return atMs <= nowMs;
  }

  /**
   * @param {Window[]} windows
   * @param {number} nowMs
   * @returns {Batches}
   */
  *#batches(windows, nowMs) {
    const failed = windows.flatMap((it) => it.failedHeads());
    yield* this.#repeats(windows, failed, this.#policy.retriesAhead, nowMs);
    // Under a rate limit, new changes wait to share a call with a batch that is retried.
    if (!(this.#policy.isPacing && failed.some((it) => it.isRetriedWhole))) {
      yield* this.#firstAttempts(windows, nowMs);
    }
    yield* this.#repeats(windows, failed, Math.ceil(this.#concurrency / 2), nowMs);
  }

  /**
   * @param {Window[]} windows
   * @param {number} nowMs
   * @returns {Batches}
   */
  *#firstAttempts(windows, nowMs) {
    let searches = windows.map((window) => ({ window, front: new Front() }));
    for (;;) {
      const all = searches.map(({ window, front }) => {
        return { window, front, batch: this.#nextBatch(window, front, nowMs) };
      });
      const ready = all.filter(({ batch }) => batch.length);
      if (!ready.length) return;
      yield ready.reduce((a, b) => (a.batch[0].seq <= b.batch[0].seq ? a : b));
      searches = ready;
    }
  }

  /**
   * @param {Window} window
   * @param {Front} front
   * @param {number} nowMs
   */
  #nextBatch(window, front, nowMs) {
    if (!window.isPinned) return window.nextBatch(nowMs, ["new", "part", "retry"]);
    const takesParts = window.mayHaveFailures && !this.#policy.isPacing && this.#mayRepeat(nowMs);
    const batch = window.nextBatch(nowMs, takesParts ? ["new", "part"] : ["new"], { front });
    const isFilling = batch.length && batch.length < batch[0].batchLimit && !batch[0].searchSize;
    return isFilling && !this.#isDue(batch[0].receivedAtMs + this.#batchWaitMs, nowMs) ? [] : batch;
  }

  /**
   * Yield what has failed and is due, until `limit` retries are running.
   *
   * @param {Window[]} windows
   * @param {Entry[]} failed
   * @param {number} limit
   * @param {number} nowMs
   * @returns {Batches}
   */
  *#repeats(windows, failed, limit, nowMs) {
    const policy = this.#policy;
    while ((failed = failed.filter((it) => it.state === "waiting")).length) {
      const retries = [...this.running].filter((it) => it.role === "retry");
      if (retries.length >= limit || !this.#mayRepeat(nowMs)) return;
      const entry = policy.nextRepeat(failed, nowMs);
      if (!this.#isDue(policy.dueAtMs(entry), nowMs)) return;
      const window = /** @type {Window} */ (windows.find((it) => it.holds(entry)));
      // While nothing succeeds, a single change is likelier to succeed than half of a batch.
      const isAlone = entry.role === "retry" || (policy.isPacing && entry.splitSize);
      const fromSeq = entry.seq;
      const batch = isAlone ? [entry] : window.nextBatch(nowMs, ["new", "part"], { fromSeq });
      yield { window, batch };
    }
  }
}
