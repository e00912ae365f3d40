// Runs one replica of a worker, and shares its concurrency among the partitions.

import { setMaxListeners } from "node:events";
import { setImmediate as immediate } from "node:timers/promises";
import { toMs } from "../delivery.mjs";
import { Calls } from "./calls.mjs";
import { ReplacedError } from "./consumer.mjs";
import { Group } from "./group.mjs";
import { LossWatch } from "./losses.mjs";
import { Ordering } from "./ordering.mjs";
import { Partition } from "./partition.mjs";
import { Policy } from "./policy.mjs";
import { Progress } from "./progress.mjs";
import { Report } from "./report.mjs";
import { keepReporting } from "./reporting.mjs";
import { Scheduler } from "./scheduler.mjs";
import { Sharing } from "./sharing.mjs";
import { after, now, unless } from "./waiting.mjs";

/** @import { NatsConnection } from "../session.mjs" */
/** @import { Attempts } from "./attempts.mjs" */
/** @import { Options } from "./options.mjs" */
/** @import { WorkerState } from "./state.mjs" */
/** @import { Window } from "./window.mjs" */

/** After handlers have blocked the event loop for that long, the pulls get a break to run in. */
const [MAX_BLOCKING_MS, BREAK_MS] = [50, 5];

/** The first error stops all partitions gracefully. */
export class Replica {
  /** @type {Partition[]} */
  partitions = [];
  /** Known once there are partitions. */
  scheduler = /** @type {Scheduler} */ ({});
  report = /** @type {Report} */ ({});
  #stopper = new AbortController();
  stopping = this.#stopper.signal;
  /** @type {LossWatch} */
  losses = new LossWatch(this);
  /** @type {Sharing} */
  sharing = new Sharing(this);
  /** Whether another Replica is to continue once this one has stopped. */
  isRejoining = false;
  longestSuccessMs = 0;
  /** The end of the last pause that was logged. */
  rateLimitLoggedUntilMs = -Infinity;
  /** @type {Set<Promise<unknown>>} */
  #tasks = new Set();
  /** @type {{error: unknown} | undefined} A box, because a function may throw `undefined`. */
  #thrown;
  #isScheduled = false;
  /** @type {NodeJS.Timeout | undefined} */
  #timer;
  /** When the first of the calls that were started together got to run. */
  #firstCallAtMs = Infinity;
  #breakUntilMs = 0;

  /**
   * @param {NatsConnection} connection
   * @param {string} stream
   * @param {Options} options
   * @param {WorkerState} state
   * @param {Group} [previous] The replica's last group, if it rejoins.
   */
  constructor(connection, stream, options, state, previous) {
    this.options = options;
    this.state = state;
    this.group = new Group(connection, stream, options, this.stopping, previous);
    this.policy = new Policy(options.retryDelayMs, options.maxAttempts);
    this.calls = new Calls(options);
    this.ordering = new Ordering(options, this.calls);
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
    clearTimeout(this.#timer);
    for (const { state, progress } of this.partitions) {
      this.group.lastLook?.extend(state.nowMs, toMs(progress.lastStoredNs));
    }
    this.partitions = [];
    if (this.#thrown) throw this.#thrown.error;
  }

  async #start() {
    const { group, options } = this;
    await group.findStream();
    // The service may have to be ready before it can write the collection's first document.
    this.state.phase = "running";
    const states = await group.join();
    // Only now, so that a start after `onLost` finds consumers.
    if (group.streamLoss) await this.losses.report(group.streamLoss);
    const concurrency = options.concurrency > 1 ? options.concurrency : states.length;
    this.scheduler = new Scheduler(this.policy, concurrency, options.batchWaitMs, group.ackWaitMs);
    const limitMs = options.batchWaitMs + options.timeoutMs;
    this.report = new Report(group.ackWaitMs, limitMs);
    const progress = states.map((it) => new Progress(it, states, group.preexistingSeq));
    this.partitions = states.map((it, number) => new Partition(this, number, it, progress[number]));
    for (const partition of this.partitions) this.spawn(partition.run());
    this.spawn(group.watch());
    this.spawn(keepReporting(this));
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
    if (error instanceof ReplacedError) this.isRejoining = true;
    else this.#thrown ??= { error };
    this.#stop();
  }

  /** Hand the changes over as at a shutdown, and then join the worker again. */
  rejoin() {
    this.isRejoining = true;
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

  /** Start the calls that are due. */
  schedule() {
    this.#isScheduled = false;
    const nowMs = now();
    if (nowMs < this.#breakUntilMs) return this.#scheduleIn(this.#breakUntilMs - nowMs);
    /** @type {Map<Window, Attempts>} */
    const owners = new Map();
    for (const { window, progress, attempts } of this.partitions) {
      const isClosing = window.isPinned && this.stopping.aborted;
      if (progress.suspectedLosses.length) this.losses.alarm.set();
      else if (window.size && !isClosing) owners.set(window, attempts);
    }
    if (!owners.size) return;
    for (const call of this.scheduler.start([...owners.keys()], nowMs)) {
      this.#firstCallAtMs = Infinity;
      owners.get(call.window)?.start(call);
    }
    if (this.scheduler.wakeAtMs < Infinity) this.#scheduleIn(this.scheduler.wakeAtMs - nowMs);
  }

  /** @param {number} waitMs */
  #scheduleIn(waitMs) {
    clearTimeout(this.#timer);
    this.#timer = after(waitMs, () => this.schedule());
  }

  /**
   * Say whether to put a call off, because those before it have blocked the event loop.
   *
   * Otherwise 16 handlers that block for 0.3 seconds each would outlast the pin. As microtasks, all
   * calls would pass this check before the first handler blocks. So each call waits for an immediate
   * of its own, before which Node runs all microtasks of the previous call.
   */
  async needsBreak() {
    await immediate();
    const nowMs = now();
    this.#firstCallAtMs = Math.min(this.#firstCallAtMs, nowMs);
    const isBlocked = nowMs > this.#firstCallAtMs + MAX_BLOCKING_MS;
    if (isBlocked) this.#breakUntilMs = nowMs + BREAK_MS;
    return isBlocked;
  }
}
