// Calls the handler for a partition's changes, and carries out the policy if a call fails.

import { setTimeout as sleep } from "node:timers/promises";
import { asOutboxMessage, decode, noDocument } from "../decoding.mjs";
import { toMs } from "../delivery.mjs";
import { warn, workLost } from "../errors.mjs";
import { BOUNDARY_NOTE, Barrier, needsNote } from "./barrier.mjs";
import { toFailure } from "./causes.mjs";
import { copyMessage } from "./copies.mjs";
import { SUSPECT_NOTE, markSuspects } from "./handover.mjs";
import { noteError } from "./inspection.mjs";
import { readSkips } from "./skips.mjs";
import { Standbys } from "./standbys.mjs";
import { now, unless } from "./waiting.mjs";

/** @import { DeliveredChange } from "../change.mjs" */
/** @import { Api } from "../session.mjs" */
/** @import { Failure } from "./causes.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Entry } from "./entry.mjs" */
/** @import { Call } from "./policy.mjs" */
/** @import { Replica } from "./replica.mjs" */
/** @import { Window } from "./window.mjs" */

/** A call that takes longer isn't worth waiting for. */
const SLOW_MS = 5000;
const POLL_MS = 20;
const LOG_RATE_LIMIT_MS = 10_000;

/** The running calls of one partition. */
export class Attempts {
  /** @type {Map<Call, string[]>} Each call, the oldest first, with the warnings logged about it. */
  running = new Map();
  endedAtMs = 0;
  /** The last change that has failed here, and therefore doesn't kill the process. */
  #failedSeq = 0;
  /** @type {ReturnType<typeof readSkips>} */
  #isSkipped = () => false;
  #replica;
  #group;
  #options;
  #policy;
  #number;
  #window;
  #wake;

  /**
   * @param {Replica} replica
   * @param {number} number
   * @param {Window} window
   * @param {() => void} wake
   */
  constructor(replica, number, window, wake) {
    this.#replica = replica;
    this.#group = replica.group;
    this.#options = replica.options;
    this.#policy = replica.policy;
    this.#number = number;
    this.#window = window;
    this.#wake = wake;
    this.standbys = new Standbys(replica.group, replica.group.consumers[number]);
  }

  /** @param {Call} call */
  start(call) {
    this.running.set(call, []);
    this.#replica.spawn(this.#run(call));
  }

  /** @param {Call} call */
  async #run(call) {
    const [entry] = call.batch;
    try {
      if (this.#window.isPinned && (await this.#replica.needsBreak())) return;
      if (call.isAtBarrier && !(await this.#passBarrier(call))) return;
      const changes = await this.#prepare(call.batch);
      const attempt = entry.suspicion ? this.#trySuspect(call, changes) : this.#try(call, changes);
      const failure = await attempt;
      if (failure) await this.#settle(entry, failure);
    } catch (error) {
      this.#window.drain();
      throw error;
    } finally {
      this.running.delete(call);
      this.#replica.scheduler.end(call);
      this.endedAtMs = now();
      this.#replica.scheduleSoon();
      this.#wake();
    }
  }

  /**
   * Say whether this partition is to handle the event now.
   *
   * @param {Call} call
   */
  async #passBarrier(call) {
    const [group, number, window, [entry]] = [this.#group, this.#number, this.#window, call.batch];
    if (number && needsNote(window, entry)) await this.noteBoundary(entry);
    const barrier = new Barrier(group, number, window, entry, () => this.#replica.scheduleSoon());
    const turn = await group.retry((api) => barrier.wait(api));
    entry.isPassed = false;
    if (!turn) return false;
    call.isAtBarrier = false;
    call.beganAtMs = now();
    if (turn === "acknowledge") entry.state = "done";
    return turn === "handle";
  }

  /**
   * Only partition 0 notes an end: in the others, the note would claim readiness.
   *
   * @param {Entry} entry
   */
  async noteBoundary({ boundary, stamp }) {
    if (!this.#number || boundary === "snapshotBegin") await this.#note(BOUNDARY_NOTE, stamp);
  }

  /**
   * Return changes that no call has had, and that the worker doesn't read again.
   *
   * @param {Entry[]} batch
   */
  async #prepare(batch) {
    const { acceptUnreadable, apiPrefix } = this.#options;
    const { group, stopping: signal } = this.#replica;
    const changes = [];
    for (const entry of batch) {
      let { change, message } = entry;
      if (!change || message.headers?.has("Mnc-Payload")) {
        change = await decode(group.connection, message, { signal, apiPrefix });
      }
      entry.change = null;
      const isBareUpdate = change.action === "none" && change.key;
      if (change.action === "unreadable" && !acceptUnreadable) {
        change = asOutboxMessage(change);
      } else if (isBareUpdate && (await group.publicationOf(entry.collection))?.omitsDocuments) {
        Object.assign(change, { action: "unreadable", error: noDocument(message) });
      }
      change.attempt = entry.attempts + 1;
      change.message = copyMessage(message);
      changes.push(change);
    }
    return changes;
  }

  /**
   * Call the handler, and return the failure only if the call had one change.
   *
   * @param {Call} call
   * @param {DeliveredChange[]} changes
   * @returns {Promise<Failure | null>}
   */
  async #try(call, changes) {
    const { acceptUnreadable } = this.#options;
    const [replica, { batch }] = [this.#replica, call];
    const [first] = batch;
    const unreadable = !acceptUnreadable && changes.find((it) => it.action === "unreadable");
    if (!this.#mayStart(first)) return null; // nothing may be awaited before the handler's call
    const unordered = batch.find((entry) => entry.orderFailure)?.orderFailure;
    const failure = unreadable
      ? toFailure(unreadable.error)
      : (unordered ?? (await replica.calls.handler(changes)));
    if (!failure) {
      const windows = replica.partitions.map((it) => it.window);
      this.#policy.succeed(call, windows);
      replica.report.succeed(batch.map((it) => it.seq), now());
      replica.state.failures = 0;
      replica.longestSuccessMs = Math.max(replica.longestSuccessMs, now() - call.beganAtMs);
      return null;
    }
    noteError(this.#options.name, failure);
    // `orderBy` isn't called again, so no pause would end its error.
    if (failure.waitMs !== null && failure !== unordered) {
      this.#limitRate(call, failure.waitMs, failure.summary);
      return null;
    }
    const hint = unreadable ? "; `acceptUnreadable` would pass it to the handler" : "";
    this.#countFailure(call, failure, hint);
    return batch.length > 1 ? null : failure;
  }

  /**
   * Check again, because a barrier, a large payload, a note or another handler may have taken long.
   *
   * @param {Entry} entry
   */
  #mayStart(entry) {
    const window = this.#window;
    // Without a pin, a replica that stops still handles the message of its last pull.
    const isAllowed = window.isPinned ? window.mayStart(now()) : window.isLeased(now());
    return isAllowed && window.holds(entry) && now() >= this.#policy.limitedUntilMs;
  }

  // --- failures ----------------------------------------------------------------------------------

  /**
   * Pause the replica. The changes stay in the window, also without a pin.
   *
   * @param {Call} call
   * @param {number} waitMs
   * @param {string} summary
   */
  #limitRate(call, waitMs, summary) {
    const [replica, nowMs] = [this.#replica, now()];
    this.#policy.limitRate(call, waitMs, nowMs);
    const untilMs = this.#policy.limitedUntilMs;
    replica.report.limitRate(untilMs, nowMs);
    if (untilMs >= replica.rateLimitLoggedUntilMs + LOG_RATE_LIMIT_MS) {
      replica.rateLimitLoggedUntilMs = untilMs;
      const [{ name }, pauseS] = [this.#options, (untilMs - nowMs) / 1000];
      warn(`the worker ${name} is rate limited, and waits ${pauseS.toFixed(1)} s: ${summary}`);
    }
    // A window's changes are checked when they are returned.
    if (!this.#window.isPinned) this.#endIfExpiring(call.batch[0], untilMs - nowMs);
  }

  /**
   * @param {Call} call
   * @param {Failure} failure
   * @param {string} hint
   */
  #countFailure(call, failure, hint) {
    const [replica, { name }, { batch }] = [this.#replica, this.#options, call];
    const [first, isFinal, nowMs] = [batch[0], failure.isPermanent, now()];
    if (isFinal) this.#policy.failPermanently(call, nowMs);
    else this.#policy.fail(call, nowMs);
    if (batch.length > 1) {
      const step = first.retryAtMs > nowMs ? "retries" : "splits";
      warn(`the worker ${name} ${step} a failed batch of ${batch.length}: ${failure.summary}`);
      return;
    }
    this.#failedSeq = first.seq;
    if (isFinal) {
      replica.report.failPermanently(this.#number, first.seq, nowMs);
    } else {
      replica.state.failures++;
      replica.report.fail(this.#number, first.seq, first.key, failure.type, nowMs);
    }
    warn(
      `attempt ${first.attempts} of the worker ${name} at message ${first.seq} ` +
        `failed${isFinal ? " permanently" : hint} (${first.describe()}): ${failure.text}`,
    );
  }

  /**
   * Retry a change that has failed alone, here or on another replica, or give up on it.
   *
   * @param {Entry} entry
   * @param {Failure} failure
   */
  async #settle(entry, failure) {
    const [window, isFinal] = [this.#window, failure.isPermanent];
    const isLeaving = !isFinal && !!(await unless(this.#replica.stopping, this.#shouldLeave(entry)));
    if (!window.holds(entry)) return;
    const delayMs = Math.max(entry.retryAtMs - now(), 0);
    if (isLeaving) this.#rest(window.isPinned ? 0 : delayMs);
    if (isFinal || this.#policy.givesUp(entry, { isLeaving })) {
      const [change] = await this.#prepare([entry]); // without the handler's edits
      change.attempt = entry.attempts;
      return this.#giveUp(entry, change, failure);
    }
    this.#endIfExpiring(entry, delayMs);
    if (!window.isPinned) window.drain(); // any replica may make the next attempt
  }

  /**
   * JetStream counts an expired message as acknowledged, so nobody else would notice.
   *
   * @param {Entry} entry
   * @param {number} delayMs
   */
  #endIfExpiring(entry, delayMs) {
    const ageMs = Date.now() + delayMs + 1000 - toMs(entry.message.timestampNanos);
    if (ageMs >= this.#group.streamState.maxAgeMs) {
      this.#replica.fail(workLost(`message ${entry.seq} expires before its next attempt`));
    }
  }

  /**
   * First wait for the other running calls, which may show that this replica works.
   *
   * @param {Entry} entry
   */
  async #shouldLeave(entry) {
    const { scheduler, stopping: signal } = this.#replica;
    const calls = [...scheduler.running].filter((it) => !it.isAtBarrier);
    const isUndecided = (/** @type {Call} */ call) =>
      scheduler.running.has(call) &&
      call.batch[0].state === "running" &&
      now() < call.beganAtMs + SLOW_MS;
    const mayBeBroken = () => this.#policy.mayBeBroken(entry, now());
    while (mayBeBroken() && (await this.standbys.areWaiting())) {
      if (!calls.some(isUndecided)) return mayBeBroken();
      await sleep(POLL_MS, null, { signal });
    }
    return false;
  }

  /** @param {number} delayMs */
  #rest(delayMs) {
    this.#window.drain();
    if (this.standbys.haveTurn) return;
    const restMs = delayMs + this.#policy.restMs(now());
    this.standbys.giveTurn(restMs);
    warn(
      `this replica of the worker ${this.#options.name} has no recent success, and leaves the ` +
        `changes to the others for ${Math.round(restMs / 1000)} s`,
    );
  }

  /**
   * @param {Entry} entry
   * @param {DeliveredChange} change
   * @param {Failure} fatal
   */
  async #giveUp(entry, change, fatal) {
    const window = this.#window;
    while (!(window.holds(entry) && window.isLeased(now()))) {
      if (!window.holds(entry) || this.#replica.stopping.aborted) return;
      await sleep(POLL_MS);
    }
    const { onGiveUp } = this.#options;
    const failure = onGiveUp ? await this.#replica.calls.onGiveUp(change, fatal.error) : fatal;
    if (failure) {
      entry.retryAtMs = now() + this.#policy.backoffMs(entry.attempts);
      window.drain();
      this.#replica.report.endWith(entry.seq, onGiveUp ? failure.type : "");
      this.#replica.fail(failure.error);
    } else {
      this.#replica.report.giveUp(this.#number, entry.seq);
      entry.state = "done";
    }
  }

  /**
   * Drop the stuck changes that the consumer no longer has, and those to be skipped.
   *
   * @param {ConsumerState} state
   */
  dropSkipped(state) {
    const stuck = [
      ...this.#window.list().filter((it) => it.failures && it.state === "waiting"),
      ...[...this.running.keys()].filter((it) => it.isAtBarrier).map((it) => it.batch[0]),
    ];
    const gone = stuck.filter((it) => it.seq <= state.acknowledgedSeq);
    if (gone.length) this.#replica.spawn(this.#replica.losses.checkReturned(gone[0].message));
    for (const entry of gone) {
      this.#window.remove(entry);
      this.#warnOfSkip(entry);
    }
    this.#isSkipped = readSkips(state);
    for (const entry of this.#window.entries.values()) this.skipIfListed(entry);
  }

  /** @param {Entry} entry */
  skipIfListed(entry) {
    if (entry.state !== "waiting" || !this.#isSkipped(entry.message)) return;
    entry.state = "done";
    this.#warnOfSkip(entry);
  }

  /** @param {Entry} entry */
  #warnOfSkip(entry) {
    warn(
      `message ${entry.seq} of the worker ${this.#options.name} was skipped by an operator or ` +
        `removed from the stream (${entry.describe()})`,
    );
  }

  // --- changes that kill the process -------------------------------------------------------------

  /**
   * Examine a window that has just become complete.
   *
   * @param {ConsumerState} state
   */
  findSuspects({ metadata }) {
    const { name, maxAttempts, changesAtOnce } = this.#options;
    const count = markSuspects(this.#window, metadata, maxAttempts, changesAtOnce);
    if (!count) return;
    if (this.#window.isPinned) {
      warn(
        `replicas of the worker ${name} have died repeatedly with the same changes: ${count} of ` +
          "these now run alone, to find the one that kills the process",
      );
    } else {
      const harmless = this.#window.entries.get(this.#failedSeq);
      if (harmless) harmless.suspicion = "";
    }
  }

  /**
   * @param {Call} call
   * @param {DeliveredChange[]} changes
   */
  async #trySuspect(call, changes) {
    const { name, maxAttempts, onGiveUp } = this.#options;
    const [entry] = call.batch;
    if (entry.suspicion === "suspect" && !(await this.#note(SUSPECT_NOTE, entry.stamp))) {
      // Without the permission for notes, only the deliveries of a lone change are evidence.
      for (const each of this.#window.list()) each.suspicion = "";
      const isOver = entry.attempts >= maxAttempts && !this.#window.isPinned;
      if (isOver && onGiveUp) entry.suspicion = "culprit";
    }
    let failure = null;
    if (entry.suspicion === "culprit") {
      const problem = `the process died or froze during the last attempt at message ${entry.seq}`;
      const error = new Error(`${problem} (${entry.describe()})`);
      warn(`the worker ${name} gives up: ${error.message}`);
      this.#replica.report.fail(this.#number, entry.seq, entry.key, "ProcessDied", now());
      await this.#giveUp(entry, changes[0], toFailure(error));
    } else {
      failure = await this.#try(call, changes);
    }
    await this.#note(SUSPECT_NOTE, "");
    if (entry.state !== "running") entry.suspicion = ""; // otherwise the lease was suspended
    return failure;
  }

  /**
   * Return false if the user may not leave notes. A shutdown doesn't wait for an outage.
   *
   * @param {string} name
   * @param {string} text
   */
  async #note(name, text) {
    const consumer = this.#group.consumers[this.#number];
    const write = (/** @type {Api} */ api) => consumer.note(api, name, () => text);
    do {
      const deadline = AbortSignal.timeout(SLOW_MS);
      const isAllowed = await unless(deadline, this.#group.retry(write, deadline));
      if (isAllowed !== undefined) return isAllowed;
    } while (!this.#replica.stopping.aborted);
    return true;
  }

  // --- slow calls --------------------------------------------------------------------------------

  /** Return the calls that have been running for that long, the oldest first. */
  slowCalls(longerThanMs = SLOW_MS) {
    const beganBeforeMs = now() - longerThanMs;
    return [...this.running.keys()].filter((it) => !it.isAtBarrier && it.beganAtMs < beganBeforeMs);
  }

  /** Say whether a slow call has taken twice as long as any that has succeeded. */
  mayHang() {
    return this.slowCalls(Math.max(SLOW_MS, 2 * this.#replica.longestSuccessMs)).length > 0;
  }

  warnIfSlow() {
    for (const call of this.slowCalls(this.#group.ackWaitMs)) this.#warnOnce(call, "");
    if (this.#window.isPinned && this.#window.mode !== "complete") {
      const [oldest] = this.slowCalls();
      if (oldest) this.#warnOnce(oldest, ", and all other documents wait for this call");
    }
  }

  /**
   * @param {Call} call
   * @param {string} effect
   */
  #warnOnce(call, effect) {
    const logged = this.running.get(call);
    if (!logged || logged.includes(effect)) return;
    logged.push(effect);
    const [first, ...others] = call.batch;
    const more = others.length ? `, and ${others.length} more` : "";
    warn(
      `the handler of the worker ${this.#options.name} has been running for ` +
        `${Math.round((now() - call.beganAtMs) / 1000)} s at message ${first.seq} ` +
        `(${first.describe()}${more})${effect}: \`timeoutMs\` can limit that`,
    );
  }
}
