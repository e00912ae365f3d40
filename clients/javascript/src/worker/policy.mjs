// Decides what follows a failed call of the handler. Pure.
//
// 1. A change that fails alone has used an attempt. It is retried after a backoff, or given up at
//    `maxAttempts`.
// 2. A failed batch is halved.
// 3. Three failed calls in a row open the *circuit breaker*. The replica then works on its oldest
//    change as a serial worker would, and *probes* with other documents. Any success closes it.
// 4. If that success shows that the destination was at fault, the failed changes are due at once and
//    their batches are joined again. Failed batches are then retried for a while before any split.
// 5. A replica at which nothing succeeds leaves the changes to one that is waiting.

/** @import { Entry } from "./entry.mjs" */
/** @import { Window } from "./window.mjs" */

/** Longer than a pin lasts, so that another replica gets it. */
export const MIN_REST_MS = 4000;
const MAX_REST_MS = 64_000;
const MAX_DOUBLINGS = 6;
const FAILURES_TO_OPEN = 3;
/** Their pauses add up to four times `retryDelayMs`. */
const MAX_BATCH_RETRIES = 7;
/** A change that fails everywhere changes replicas this rarely, as each handover takes seconds. */
const FAILURES_PER_TURN = 5;

/**
 * One attempt at a change or a batch.
 *
 * @typedef {object} Call
 * @property {Window} window
 * @property {Entry[]} batch
 * @property {number} beganAtMs
 * @property {"regular" | "oldest" | "probe"} role Calls are `regular` while the circuit breaker is
 *   closed.
 * @property {boolean} isAtBarrier Whether it waits for other partitions, and therefore takes up none
 *   of the concurrency.
 */

/** What has failed since the last success. */
class Streak {
  isOpen = false;
  calls = 0;
  attempts = 0;
  allProbes = { failed: 0, nextAtMs: -Infinity };
  /** These have their own backoff, so that known bad changes never delay a new one. */
  untriedProbes = { failed: 0, nextAtMs: -Infinity };

  /** @param {number} beganAtMs */
  constructor(beganAtMs, oldestFailedAtMs = -Infinity) {
    this.beganAtMs = beganAtMs;
    this.oldestFailedAtMs = oldestFailedAtMs;
  }
}

/** What one replica concludes from the calls of all its partitions. */
export class Policy {
  /** After an outage, each success allows one more concurrent call. */
  maxCalls = Infinity;
  /** @type {Streak | null} */
  #streak = null;
  #hasSucceeded = false;
  #retriesBatches = false;
  #retryDelayMs;
  #maxAttempts;

  /**
   * @param {number} retryDelayMs
   * @param {number} maxAttempts 0 is unlimited.
   */
  constructor(retryDelayMs, maxAttempts) {
    this.#retryDelayMs = Number(retryDelayMs);
    this.#maxAttempts = maxAttempts || Infinity;
  }

  /** @param {number} failures */
  backoffMs(failures) {
    return this.#retryDelayMs * 2 ** Math.min(Math.max(failures - 1, 0), MAX_DOUBLINGS);
  }

  /**
   * Start lower and grow more slowly than the backoff, to find the end of a rate limit.
   *
   * @param {number} failures
   */
  #pauseMs(failures) {
    return this.#retryDelayMs * Math.min(1.5 ** (failures - 1) / 8, 2 ** MAX_DOUBLINGS);
  }

  // --- results -----------------------------------------------------------------------------------

  /**
   * Close the breaker.
   *
   * @param {Call} call
   * @param {Window[]} windows
   * @param {number} running The number of the replica's calls, including this one.
   */
  succeed({ batch }, windows, running) {
    const [streak, first] = [this.#streak, batch[0]];
    this.maxCalls = (this.isOpen ? running : this.maxCalls) + 1;
    this.#streak = null;
    this.#hasSucceeded = true;
    for (const entry of batch) entry.state = "done";
    if (streak && streak.untriedProbes.failed > 1) {
      this.#excuse(windows, Infinity); // unrelated documents have failed too
    } else if (first.failures && first.batchLimit < first.maxBatch) {
      this.#excuse(windows, first.failures); // the change was isolated in vain
    }
  }

  /**
   * Blame the destination, except for changes that have failed more than `maxFailures` times.
   *
   * @param {Window[]} windows
   * @param {number} maxFailures
   */
  #excuse(windows, maxFailures) {
    this.#retriesBatches = true;
    for (const entry of windows.flatMap((it) => it.list())) {
      if (entry.failures <= maxFailures) entry.retryAtMs = entry.splitSize = entry.batchRetries = 0;
    }
  }

  /**
   * Count a failure. For a single change, ask `mayBeBroken` and `givesUp` next.
   *
   * @param {Call} call
   * @param {number} nowMs
   */
  fail({ window, batch, beganAtMs, role }, nowMs) {
    const streak = (this.#streak ??= new Streak(beganAtMs, nowMs));
    streak.calls++;
    // Without a window, JetStream's redeliveries already make each partition a serial worker.
    streak.isOpen ||= streak.calls >= FAILURES_TO_OPEN && window.isPinned;
    if (batch.length > 1) return this.#failBatch(batch, nowMs);
    const [entry] = batch;
    if (role === "oldest") {
      streak.oldestFailedAtMs = nowMs;
    } else if (role === "probe") {
      const untried = entry.hasFailed ? [] : [streak.untriedProbes];
      for (const probes of [streak.allProbes, ...untried]) {
        probes.failed++;
        probes.nextAtMs = nowMs + this.#pauseMs(probes.failed);
      }
    }
    streak.attempts++;
    entry.failures++;
    entry.state = "failed";
    entry.splitSize = 1;
    entry.retryAtMs = nowMs + this.backoffMs(entry.failures);
  }

  /**
   * @param {Entry[]} batch
   * @param {number} nowMs
   */
  #failBatch(batch, nowMs) {
    const retries = batch.reduce((most, it) => Math.max(most, it.batchRetries), 0) + 1;
    this.#retriesBatches &&= retries <= MAX_BATCH_RETRIES;
    const retryAtMs = nowMs + this.#pauseMs(retries);
    for (const entry of batch) {
      if (this.#retriesBatches) {
        entry.batchRetries = retries;
        entry.retryAtMs = retryAtMs;
      } else {
        entry.splitSize = Math.ceil(batch.length / 2);
      }
    }
  }

  /**
   * Say whether to leave the changes to a waiting replica, after `entry` has failed.
   *
   * @param {Entry} entry
   * @param {number} nowMs
   */
  mayBeBroken(entry, nowMs) {
    const streak = this.#streak;
    if (!streak) return false;
    const isLast = entry.failures >= this.#maxAttempts;
    const isSerious = isLast || nowMs >= streak.beganAtMs + this.#retryDelayMs;
    const isPersistent = streak.attempts > FAILURES_PER_TURN; // not just a few invalid documents
    const endsTurn = isPersistent && entry.failures % FAILURES_PER_TURN === 1;
    return !this.#hasSucceeded || (isSerious && endsTurn);
  }

  /**
   * Return how long to leave the changes to the others: as long as nothing has succeeded.
   *
   * @param {number} nowMs
   */
  restMs(nowMs) {
    const failingMs = this.#streak ? nowMs - this.#streak.beganAtMs : 0;
    return Math.min(Math.max(failingMs, MIN_REST_MS), MAX_REST_MS);
  }

  /**
   * Say whether a change that has just failed has had its last attempt.
   *
   * @param {Entry} entry
   * @param {{isLeaving: boolean}} replica
   */
  givesUp(entry, { isLeaving }) {
    // Otherwise a replica with a wrong password would skip every change at `maxAttempts: 1`.
    const isSpared = isLeaving && !this.#hasSucceeded && entry.attempts === 1;
    return entry.failures >= this.#maxAttempts && !isSpared;
  }

  // --- the circuit breaker -----------------------------------------------------------------------

  get isOpen() {
    return this.#streak?.isOpen ?? false;
  }

  /**
   * Stay cautious if another replica's changes have failed: its outage may continue.
   *
   * @param {Window} window
   * @param {number} nowMs
   */
  takeOver(window, nowMs) {
    if (window.isPinned && window.list().some((it) => it.failures)) {
      this.#streak ??= new Streak(nowMs);
      this.#streak.isOpen = true;
    }
  }

  /**
   * Return the change that an open breaker lets through next, and from when on. The time is
   * infinite if a running call has to end first.
   *
   * @param {Entry[]} heads The changes that order allows, the oldest first.
   * @param {Call[]} running
   * @param {number} nowMs
   * @returns {[entry: Entry, atMs: number]}
   */
  nextTrial([oldest, ...others], running, nowMs) {
    const streak = this.#streak ?? new Streak(nowMs);
    const trials = running.filter((it) => it.role !== "regular").map((it) => it.batch[0]);
    let oldestAtMs = trials.length ? Infinity : oldest.retryAtMs;
    if (!oldest.failures || oldest.batchLimit > 1) return [oldest, oldestAtMs];
    oldestAtMs = Math.max(oldestAtMs, streak.oldestFailedAtMs + this.backoffMs(oldest.failures));
    const candidates = others.filter((it) => it.failures + 1 < this.#maxAttempts);
    if (!candidates.length || oldestAtMs <= nowMs) return [oldest, oldestAtMs];
    // The newest change is the least likely to belong to the same run of invalid documents.
    const probe = candidates.reduce((best, it) => (it.failures <= best.failures ? it : best));
    const probes = probe.hasFailed ? streak.allProbes : streak.untriedProbes;
    // The first new change doesn't wait for a bad one that takes long to fail.
    const isFirst = !probe.hasFailed && !probes.failed && trials.every((it) => it.hasFailed);
    const mayRun = isFirst || !trials.length;
    const probeAtMs = mayRun ? Math.max(probes.nextAtMs, probe.retryAtMs) : Infinity;
    return probeAtMs < oldestAtMs ? [probe, probeAtMs] : [oldest, oldestAtMs];
  }
}
