// Decides what follows a failed call of the handler, without guessing whose fault it was. Pure.
//
// 1. A change that fails alone has used an attempt. It is retried after its backoff, or given up at
//    `maxAttempts`.
// 2. After three failed calls in a row, *nothing succeeds*: whatever has failed is repeated one call
//    at a time, with a growing pause. Each success then allows one more such call at once.
// 3. A failed batch is halved. But if a failed call succeeds unchanged, halving wasn't needed: the
//    batches are joined again, and are retried whole for a while before the next split.
// 4. A replica at which nothing succeeds leaves the changes to one that is waiting.
//
// These rules don't apply if the handler has named the cause. A *rate limit* only pauses the replica.
// A *permanent* failure halves a batch at once, and is the last attempt of a single change.

/** @import { Entry, Role } from "./entry.mjs" */
/** @import { Window } from "./window.mjs" */

/** Longer than a pin lasts, so that another replica gets it. */
export const MIN_REST_MS = 4000;
const MAX_REST_MS = 64_000;
const MAX_DOUBLINGS = 6;
/** A rate limit's time may be in the wrong unit, which must neither spin nor stop a replica. */
const [MIN_WAIT_MS, MAX_WAIT_MS] = [10, 3_600_000];
const FAILURES_TO_PACE = 3;
/** Their pauses add up to four times `retryDelayMs`. */
const MAX_BATCH_RETRIES = 7;
/** Under a rate limit, one valid change may fail this many times more than another. */
const FAILURES_BY_CHANCE = 2;
/** A change that fails everywhere changes replicas this rarely, as each handover takes seconds. */
const FAILURES_PER_TURN = 5;
/** A burst of failures causes no handover unless it lasts this many times `retryDelayMs`. */
const DELAYS_PER_TURN = 4;

/**
 * One attempt at a change or a batch.
 *
 * @typedef {object} Call
 * @property {Window} window
 * @property {Entry[]} batch
 * @property {number} beganAtMs
 * @property {Role} role The role that its first change had at the start.
 * @property {boolean} isAtBarrier Whether it waits for other partitions, and therefore takes up none
 *   of the concurrency.
 */

/** What has failed since the last success. */
class Streak {
  calls = 0;
  attempts = 0;
  pacedCalls = 0;
  /** When the pause before the next paced call began. */
  pausedAtMs = Infinity;

  /** @param {number} beganAtMs */
  constructor(beganAtMs) {
    this.beganAtMs = beganAtMs;
  }
}

/**
 * Return the first of the entries with the lowest value.
 *
 * @param {Entry[]} entries
 * @param {(entry: Entry) => number} valueOf
 */
const lowest = (entries, valueOf) => entries.reduce((a, b) => (valueOf(b) < valueOf(a) ? b : a));

/** What one replica concludes from the calls of all its partitions. */
export class Policy {
  /** How many calls may run at once for changes that have failed. */
  maxRepeats = 1;
  /** How many retries go before new changes: one more for each that succeeds in a row. */
  retriesAhead = 1;
  /** No call may start before this time, because of a rate limit. */
  limitedUntilMs = -Infinity;
  /** How many pauses since the last success were for a rate limit without a time. */
  #untimedLimits = 0;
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
    return failures && (this.#retryDelayMs * 1.5 ** Math.min(failures - 1, 16)) / 8;
  }

  // --- results -----------------------------------------------------------------------------------

  /**
   * @param {Call} call
   * @param {Window[]} windows
   */
  succeed({ batch, role }, windows) {
    const [first] = batch;
    this.#streak = null;
    this.#hasSucceeded = true;
    this.#untimedLimits = 0;
    this.maxRepeats++;
    if (role === "retry") this.retriesAhead++;
    for (const entry of batch) entry.state = "done";
    if (first.isRetriedWhole || (role === "retry" && first.maxBatch > 1)) {
      this.#joinBatches(windows, first.failures + FAILURES_BY_CHANCE);
    }
  }

  /**
   * Leave out what keeps failing, which would take other changes with it.
   *
   * @param {Window[]} windows
   * @param {number} maxFailures
   */
  #joinBatches(windows, maxFailures) {
    this.#retriesBatches = true;
    for (const it of windows.flatMap((window) => window.list())) {
      if (it.failures <= maxFailures && it.batchRetries < MAX_BATCH_RETRIES) it.splitSize = 0;
    }
  }

  /**
   * Count a failure. For a single change, ask `mayBeBroken` and `givesUp` next.
   *
   * @param {Call} call
   * @param {number} nowMs
   */
  fail({ window, batch, beganAtMs, role }, nowMs) {
    const streak = (this.#streak ??= new Streak(beganAtMs));
    this.retriesAhead = 1;
    if (++streak.calls === FAILURES_TO_PACE) {
      this.maxRepeats = 1;
      streak.pausedAtMs = nowMs;
    } else if (role !== "new" && beganAtMs >= streak.pausedAtMs) {
      streak.pacedCalls++;
      streak.pausedAtMs = nowMs;
    }
    window.noteFailure(batch[batch.length - 1]);
    if (batch.length > 1) return this.#failBatch(batch, nowMs);
    streak.attempts++;
    this.#useAttempt(batch[0], nowMs);
  }

  /**
   * @param {Entry} entry
   * @param {number} nowMs
   */
  #useAttempt(entry, nowMs) {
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
    const isLong = nowMs >= streak.beganAtMs + DELAYS_PER_TURN * this.#retryDelayMs;
    const isSerious = isLong || entry.failures >= this.#maxAttempts;
    const isPersistent = streak.attempts > FAILURES_PER_TURN; // not just a few invalid documents
    const endsTurn = entry.failures === 1 || streak.attempts % FAILURES_PER_TURN === 1;
    return !this.#hasSucceeded || (isSerious && isPersistent && endsTurn);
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

  // --- causes that the handler names -------------------------------------------------------------

  /**
   * Pause all calls.
   *
   * @param {Call} call
   * @param {number} waitMs 0 if the handler doesn't know for how long.
   * @param {number} nowMs
   */
  limitRate({ beganAtMs }, waitMs, nowMs) {
    if (waitMs) {
      waitMs = Math.min(Math.max(waitMs, MIN_WAIT_MS), MAX_WAIT_MS);
    } else {
      // The calls that were running when a pause began belong to that pause.
      if (beganAtMs >= this.limitedUntilMs) this.#untimedLimits++;
      waitMs = this.backoffMs(this.#untimedLimits);
    }
    this.limitedUntilMs = Math.max(this.limitedUntilMs, nowMs + waitMs);
  }

  /**
   * Halve a batch. A single change is to be given up next.
   *
   * @param {Call} call
   * @param {number} nowMs
   */
  failPermanently({ window, batch }, nowMs) {
    if (batch.length > 1) {
      for (const entry of batch) entry.searchSize = Math.ceil(batch.length / 2);
    } else {
      window.noteFailure(batch[0]);
      this.#useAttempt(batch[0], nowMs);
    }
  }

  // --- while nothing succeeds --------------------------------------------------------------------

  /** With `maxAttempts: 1`, there is no retry for which a pause could save a change. */
  get isPacing() {
    return (this.#streak?.calls ?? 0) >= FAILURES_TO_PACE && this.#maxAttempts > 1;
  }

  /**
   * Return when a failed change may be repeated.
   *
   * The pause grows to the change's own backoff, so an outage uses up attempts about as quickly as
   * in a serial worker, and the change with the fewest failures is due first.
   *
   * @param {Entry} entry
   */
  dueAtMs({ retryAtMs, failures }) {
    if (!(this.#streak && this.isPacing)) return retryAtMs;
    const pauseMs = Math.min(this.#pauseMs(this.#streak.pacedCalls), this.backoffMs(failures));
    return Math.max(retryAtMs, this.#streak.pausedAtMs + pauseMs);
  }

  /**
   * Choose among the failed changes that order allows, which come oldest first.
   *
   * @param {Entry[]} failed
   * @param {number} nowMs
   */
  nextRepeat(failed, nowMs) {
    const retries = failed.filter((it) => it.role === "retry");
    let parts = failed.filter((it) => it.role === "part");
    if (!(this.#streak && this.isPacing)) {
      retries.sort((a, b) => a.retryAtMs - b.retryAtMs);
      return lowest([...retries.slice(0, 1), ...parts], (it) => Math.max(it.retryAtMs, nowMs));
    }
    // The newest change is the least likely to belong to the same run of invalid documents.
    parts = this.#retriesBatches ? parts.slice(0, 1) : parts.slice(-1);
    retries.sort((a, b) => a.failures - b.failures);
    const inTurn = this.#streak.pacedCalls % 2 ? [...retries, ...parts] : [...parts, ...retries];
    return lowest(inTurn, (it) => this.dueAtMs(it));
  }
}
