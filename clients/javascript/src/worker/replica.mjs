// Runs one replica of a worker, and shares its concurrency among the partitions.

import { setMaxListeners } from "node:events";
import { Group } from "./group.mjs";
import { LossWatch } from "./losses.mjs";
import { Partition } from "./partition.mjs";
import { Progress } from "./progress.mjs";
import { after, now, unless } from "./waiting.mjs";

/** @import { NatsConnection } from "../session.mjs" */
/** @import { Thrown } from "./calls.mjs" */
/** @import { Options } from "./options.mjs" */
/** @import { WorkerState } from "./state.mjs" */

/** The first error stops all partitions gracefully. */
export class Replica {
  /** @type {Partition[]} */
  partitions = [];
  #stopper = new AbortController();
  stopping = this.#stopper.signal;
  /** @type {LossWatch} */
  losses = new LossWatch(this);
  /** @type {Set<Promise<unknown>>} */
  #tasks = new Set();
  /** @type {Thrown | undefined} */
  #thrown;
  #isScheduled = false;
  /** @type {NodeJS.Timeout | undefined} */
  #batchTimer;

  /**
   * @param {NatsConnection} connection
   * @param {string} stream
   * @param {Options} options
   * @param {WorkerState} state
   */
  constructor(connection, stream, options, state) {
    this.options = options;
    this.state = state;
    this.group = new Group(connection, stream, options, this.stopping);
    setMaxListeners(0, this.stopping); // each partition and each call may listen
  }

  /** @param {AbortSignal} [signal] */
  async run(signal) {
    if (signal?.aborted) return;
    const stop = () => this.#stop();
    signal?.addEventListener("abort", stop);
    this.spawn(this.#start());
    while (this.#tasks.size) await Promise.all(this.#tasks);
    signal?.removeEventListener("abort", stop);
    clearTimeout(this.#batchTimer);
    this.partitions = [];
    if (this.#thrown) throw this.#thrown.error;
  }

  async #start() {
    const { group } = this;
    await group.findStream();
    // The service may have to be ready before it can write the collection's first document.
    this.state.phase = "running";
    const states = await group.join();
    const progress = states.map((it) => new Progress(it, states, group.floorSeq));
    this.partitions = states.map((it, number) => new Partition(this, number, it, progress[number]));
    for (const partition of this.partitions) this.spawn(partition.run());
    this.spawn(group.watch());
    this.spawn(this.losses.run(progress));
  }

  /**
   * Make `run` wait for a job, which may end by throwing the reason of `stopping`.
   *
   * @param {Promise<unknown>} job
   */
  spawn(job) {
    const task = unless(this.stopping, job).catch((error) => this.fail(error));
    this.#tasks.add(task);
    task.then(() => this.#tasks.delete(task));
  }

  /** @param {unknown} error */
  fail(error) {
    this.#thrown ??= { error };
    this.#stop();
  }

  #stop() {
    this.#stopper.abort();
    this.losses.alarm.set();
    this.resume();
  }

  resume() {
    for (const partition of this.partitions) partition.wake();
    this.scheduleSoon();
  }

  updatePhase() {
    const isCutOff = this.partitions.some((it) => it.api.outage.isPersistent);
    this.state.phase = isCutOff ? "disconnected" : "running";
  }

  // --- scheduling --------------------------------------------------------------------------------

  /** Call `schedule` once for all that happens in this turn of the event loop. */
  scheduleSoon() {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    setImmediate(() => this.schedule());
  }

  /** Start as many calls as the windows and the concurrency allow, the oldest first. */
  schedule() {
    const { partitions, options } = this;
    this.#isScheduled = false;
    const nowMs = now();
    if (partitions.some((it) => it.progress.doubts.length)) this.losses.alarm.set();
    const calls = partitions
      .flatMap((it) => [...it.attempts.running])
      .filter((it) => !it.isAtBarrier);
    // A call that has survived for so long is not what kills the process.
    const recent = calls.filter((it) => nowMs < it.beganAtMs + this.group.ackWaitMs);
    const limit = options.concurrency > 1 ? options.concurrency : partitions.length;
    if (calls.length >= limit || recent.some((it) => it.batch[0].isSuspect)) return;
    let ready = partitions.map((it) => ({ partition: it, batch: this.#nextBatch(it, nowMs) }));
    for (let started = 0; started < limit - calls.length; started++) {
      ready = ready.filter((it) => it.batch.length);
      if (!ready.length) return;
      const oldest = ready.reduce((a, b) => (a.batch[0].seq <= b.batch[0].seq ? a : b));
      const { partition, batch } = oldest;
      if (batch[0].isSuspect) {
        if (!recent.length && !started) partition.attempts.start(batch);
        return;
      }
      partition.attempts.start(batch);
      oldest.batch = this.#nextBatch(partition, nowMs);
    }
  }

  /**
   * @param {Partition} partition
   * @param {number} nowMs
   */
  #nextBatch({ window, progress }, nowMs) {
    const isClosing = this.stopping.aborted && window.isPinned;
    if (!window.size || progress.doubts.length || isClosing) return [];
    const batch = window.nextBatch(nowMs);
    if (!batch.length || batch.length >= batch[0].batchLimit || !window.isPinned) return batch;
    const waitMs = batch[0].receivedAtMs + this.options.batchWaitMs - nowMs;
    if (waitMs <= 0) return batch;
    this.#batchTimer ??= after(waitMs, () => {
      this.#batchTimer = undefined;
      this.schedule();
    });
    return [];
  }
}
