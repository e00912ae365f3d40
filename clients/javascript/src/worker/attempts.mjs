// Calls the handler for a partition's changes, and decides what follows a failure.
//
// A change that kills the process leaves nothing but its delivery count, and all other changes in the
// window have the same count. So a *suspect* runs alone, and the consumer's metadata names it
// meanwhile. A replica that finds this note knows the culprit.

import { asOutboxMessage, decode, noDocument } from "../decoding.mjs";
import { toMs } from "../delivery.mjs";
import { describeError, warn, workLost } from "../errors.mjs";
import { covers } from "../names.mjs";
import { passBarrier } from "./barrier.mjs";
import { callHandler, thrownBy } from "./calls.mjs";
import { Health } from "./health.mjs";
import { after, now, unless } from "./waiting.mjs";

/** @import { DeliveredChange } from "../change.mjs" */
/** @import { Thrown } from "./calls.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Failures } from "./health.mjs" */
/** @import { Replica } from "./replica.mjs" */
/** @import { Entry, Window } from "./window.mjs" */

const SUSPECT_NOTE = "mnc.suspect";
/** How long a failure waits for another running call to show that the handler works. */
const PROOF_MS = 5000;

/**
 * One attempt at a change or a batch.
 *
 * @typedef {object} Call
 * @property {Entry[]} batch
 * @property {number} beganAtMs
 * @property {boolean} isAtBarrier Whether it waits for other partitions, and therefore takes up none
 *   of the concurrency.
 * @property {boolean} [isReported]
 */

/** @typedef {Thrown & {entry: Entry, history: Failures, beganAtMs: number, endedAtMs: number}} Failure */

/** The running and the failed calls of one partition. */
export class Attempts {
  health = new Health();
  /** @type {Set<Call>} */
  running = new Set();
  endedAtMs = 0;
  restsUntilMs = 0;
  /** @type {Failure[]} */
  #undecided = [];
  #replica;
  #group;
  #options;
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
    this.#number = number;
    this.#window = window;
    this.#wake = wake;
  }

  /** @param {Entry[]} batch */
  start(batch) {
    for (const entry of batch) entry.state = "running";
    const { count, drops } = this.#group.partitions;
    const isAtBarrier = count > 1 && covers(drops, batch[0].message.subject);
    const call = { batch, beganAtMs: now(), isAtBarrier };
    this.running.add(call);
    this.#replica.spawn(this.#run(call));
  }

  /** @param {Call} call */
  async #run(call) {
    const [entry] = call.batch;
    try {
      if (call.isAtBarrier && !(await this.#passBarrier(call))) return;
      const changes = await this.#prepare(call.batch);
      let thrown;
      if (entry.isSuspect) thrown = await this.#trySuspect(entry, changes[0]);
      else if (entry.fatal) await this.#giveUp(entry, changes[0], entry.fatal);
      else thrown = await this.#try(call.batch, changes);
      if (thrown) this.#fail(call, thrown);
    } catch (error) {
      this.#window.mode = "draining";
      throw error;
    } finally {
      for (const each of call.batch) if (each.state === "running") each.state = "waiting";
      this.running.delete(call);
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
    const [group, number, entry] = [this.#group, this.#number, call.batch[0]];
    const isHeld = () => this.#window.holds(entry) && this.#window.mode === "complete";
    const isDue = await group.retry((api) => passBarrier(api, group, number, entry.seq, isHeld));
    if (!isDue) return false;
    call.isAtBarrier = false;
    call.beganAtMs = now();
    if (number) entry.state = "done";
    return !number;
  }

  /**
   * Return the changes for the handler.
   *
   * @param {Entry[]} batch
   */
  async #prepare(batch) {
    const { acceptUnreadable, apiPrefix } = this.#options;
    const { group, stopping: signal } = this.#replica;
    const changes = [];
    for (const entry of batch) {
      let { change, message } = entry;
      if (entry.isUsed || message.headers?.has("Mnc-Payload")) {
        change = await decode(group.connection, message, { signal, apiPrefix });
      }
      entry.isUsed = true;
      const isBareUpdate = change.action === "none" && change.key;
      if (change.action === "unreadable" && !acceptUnreadable) {
        change = asOutboxMessage(change);
      } else if (isBareUpdate && (await group.publicationOf(entry.collection))?.omitsDocuments) {
        Object.assign(change, { action: "unreadable", error: noDocument(message) });
      }
      change.attempt = entry.deliveries + entry.retries;
      changes.push(change);
    }
    return changes;
  }

  /**
   * Call the handler, and return its error if that is down to a single change.
   *
   * @param {Entry[]} batch
   * @param {DeliveredChange[]} changes
   * @returns {Promise<Thrown | null>}
   */
  async #try(batch, changes) {
    const { name, acceptUnreadable, batchSize } = this.#options;
    const [first] = batch;
    if (!this.#owns(first)) return null;
    const unreadable = !acceptUnreadable && changes.find((it) => it.action === "unreadable");
    const argument = batchSize ? changes : changes[0];
    const thrown = unreadable || (await callHandler(this.#options, argument));
    if (!thrown) {
      this.health.succeed();
      this.#replica.state.failures = 0;
      for (const entry of batch) entry.state = "done";
      return null;
    }
    const problem = describeError(thrown.error);
    if (batch.length > 1) {
      warn(
        `the worker ${name} splits a failed batch of ${batch.length}: ${problem.split("\n")[0]}`,
      );
      for (const entry of batch) entry.batchLimit = Math.ceil(batch.length / 2);
      return null;
    }
    const hint = unreadable ? "; `acceptUnreadable` would pass it to the handler" : "";
    warn(
      `attempt ${first.deliveries + first.retries} of the worker ${name} at message ${first.seq} ` +
        `failed${hint} (${describe(first)}): ${problem}`,
    );
    return thrown;
  }

  /**
   * Check again, because a barrier, a large payload or a note may have taken long.
   *
   * @param {Entry} entry
   */
  #owns(entry) {
    return this.#window.holds(entry) && this.#window.isLeased(now());
  }

  // --- failures ----------------------------------------------------------------------------------

  /**
   * @param {Call} call
   * @param {Thrown} thrown
   */
  #fail({ batch: [entry], beganAtMs }, { error }) {
    this.#replica.state.failures++;
    const history = this.health.fail(entry.message);
    const failure = { entry, error, history, beganAtMs, endedAtMs: now() };
    entry.state = "failed";
    entry.batchLimit = 1;
    entry.retryAtMs = now() + this.#options.backoffMs(this.#attemptsIn(failure));
    if (this.health.blamesChange(history)) this.#decide(failure, 0);
    else this.#undecided.push(failure);
  }

  /**
   * Ignore the deliveries of a pinned consumer, which each handover of the window raises.
   *
   * @param {Failure} failure
   */
  #attemptsIn({ history, entry }) {
    return this.#window.isPinned ? history.count : entry.deliveries;
  }

  /** Say whether a failure awaits the next `observe`. */
  needsStandbys() {
    const [failure] = this.#undecided;
    if (!failure) return false;
    const isIdle = !this.running.size && !this.#window.nextBatch(now()).length;
    const isOld = now() >= failure.endedAtMs + PROOF_MS;
    return isIdle || isOld || this.health.blamesChange(failure.history);
  }

  /**
   * Decide on the failures, and drop failing changes that the consumer no longer has.
   *
   * @param {ConsumerState} state
   */
  observe({ waitingPulls, acknowledgedSeq }) {
    if (waitingPulls) this.health.peerSeenAtMs = now();
    while (this.needsStandbys()) {
      this.#decide(/** @type {Failure} */ (this.#undecided.shift()), waitingPulls);
    }
    this.health.forget(acknowledgedSeq);
    const stuck = [
      ...[...this.#window.entries.values()].filter((it) => it.retries && it.state === "waiting"),
      ...[...this.running].filter((it) => it.isAtBarrier).map((it) => it.batch[0]),
    ];
    const gone = stuck.filter((it) => it.seq <= acknowledgedSeq);
    if (gone.length) this.#replica.spawn(this.#replica.losses.checkReturned(gone[0].message));
    for (const entry of gone) {
      this.#window.remove(entry);
      warn(
        `message ${entry.seq} of the worker ${this.#options.name} was skipped by an operator or ` +
          `removed from the stream (${describe(entry)})`,
      );
    }
  }

  /**
   * Pass the change on to another replica, give up on it, or retry it.
   *
   * @param {Failure} failure
   * @param {number} standbys
   */
  #decide(failure, standbys) {
    const { entry, history, error } = failure;
    const { maxAttempts, onGiveUp } = this.#options;
    const window = this.#window;
    if (!window.holds(entry) || window.mode === "draining") return;
    entry.state = "waiting";
    const isLast = maxAttempts && this.#attemptsIn(failure) >= maxAttempts;
    if (this.health.passesOn(history, standbys)) {
      this.#rest(failure);
    } else if (isLast && this.health.mayGiveUp(history, entry.message, now())) {
      if (onGiveUp) {
        entry.fatal = { error };
        entry.retryAtMs = 0;
        return;
      }
      this.#replica.fail(error);
    }
    entry.retries++;
    // JetStream counts an expired message as acknowledged, so nobody else would notice.
    const delayMs = Math.max(entry.retryAtMs - now(), 0);
    const ageMs = Date.now() + delayMs + 1000 - toMs(entry.message.timestampNanos);
    if (ageMs >= this.#group.streamState.maxAgeMs) {
      this.#replica.fail(workLost(`message ${entry.seq} expires before its next attempt`));
    }
    if (window.isPinned) after(delayMs, () => this.#replica.scheduleSoon()).unref();
    else window.mode = "draining"; // any replica may make the next attempt
  }

  /** @param {Failure} failure */
  #rest({ entry, beganAtMs, endedAtMs }) {
    if (this.#window.isPinned || (this.health.rests && entry.deliveries === 1)) {
      entry.retryAtMs = now(); // the others needn't wait for a replica that keeps failing
    }
    const restMs = this.health.restMs(endedAtMs - beganAtMs);
    this.#window.mode = "draining";
    this.restsUntilMs = entry.retryAtMs + restMs;
    warn(
      `this replica of the worker ${this.#options.name} has no recent success, and leaves the ` +
        `changes to the others for ${Math.round(restMs / 1000)} s`,
    );
  }

  /**
   * @param {Entry} entry
   * @param {DeliveredChange} change
   * @param {Thrown} fatal
   */
  async #giveUp(entry, change, fatal) {
    if (!this.#owns(entry)) return;
    const { onGiveUp } = this.#options;
    const thrown = onGiveUp ? await thrownBy(() => onGiveUp(change, fatal.error)) : fatal;
    if (thrown) {
      entry.retryAtMs = now() + this.#options.backoffMs(change.attempt);
      this.#window.mode = "draining";
      this.#replica.fail(thrown.error);
    } else {
      entry.state = "done";
    }
  }

  // --- changes that kill the process -------------------------------------------------------------

  /**
   * Examine a window that has just become complete.
   *
   * @param {ConsumerState} state
   */
  findSuspects(state) {
    const { maxAttempts, changesAtOnce } = this.#options;
    if (!maxAttempts) return;
    const entries = [...this.#window.entries.values()];
    const culprit = entries.find((it) => noteFor(it) === state.metadata[SUSPECT_NOTE]);
    if (culprit) culprit.fatal = killed(culprit);
    // An ordinary deploy delivers a pinned consumer's whole window a second time.
    const least = Math.max(maxAttempts, state.isPinned ? 3 : 2);
    const suspects = entries.filter(
      (it) => it.state === "waiting" && it.deliveries >= least && !this.health.failures.has(it.seq),
    );
    for (const entry of culprit ? [culprit] : suspects.slice(0, changesAtOnce)) {
      entry.isSuspect = true;
      entry.batchLimit = 1;
    }
  }

  /**
   * @param {Entry} entry
   * @param {DeliveredChange} change
   */
  async #trySuspect(entry, change) {
    const { name, maxAttempts, onGiveUp } = this.#options;
    if (!entry.fatal && !(await this.#note(noteFor(entry)))) {
      // Without the permission for notes, only the deliveries of a lone change are evidence.
      const isOver = entry.deliveries > maxAttempts && !this.#window.isPinned;
      if (isOver && onGiveUp) entry.fatal = killed(entry);
    }
    let thrown = null;
    if (entry.fatal) {
      warn(`the worker ${name} gives up: ${entry.fatal.error}`);
      await this.#giveUp(entry, change, entry.fatal);
    } else {
      thrown = await this.#try([entry], [change]);
    }
    await this.#note("");
    entry.isSuspect = entry.state === "running" && !thrown; // without a lease, it wasn't tried
    return thrown;
  }

  /**
   * Return false if the user may not leave notes. A shutdown doesn't wait for an outage.
   *
   * @param {string} text
   */
  async #note(text) {
    const consumer = this.#group.consumers[this.#number];
    do {
      const deadline = AbortSignal.timeout(PROOF_MS);
      const writing = this.#group.retry((api) => consumer.note(api, SUSPECT_NOTE, text), deadline);
      const isAllowed = await unless(deadline, writing);
      if (isAllowed !== undefined) return isAllowed;
    } while (!this.#replica.stopping.aborted);
    return true;
  }

  // --- slow calls --------------------------------------------------------------------------------

  /** Say whether draining the window would take more than a moment. */
  isSlow() {
    return [...this.running].some((it) => now() > it.beganAtMs + PROOF_MS);
  }

  warnIfSlow() {
    for (const call of this.running) {
      const tookMs = now() - call.beganAtMs;
      if (tookMs <= this.#group.ackWaitMs || call.isReported || call.isAtBarrier) continue;
      call.isReported = true;
      const [first, ...others] = call.batch;
      const more = others.length ? `, and ${others.length} more` : "";
      warn(
        `the handler of the worker ${this.#options.name} has been running for ` +
          `${Math.round(tookMs / 1000)} s at message ${first.seq} (${describe(first)}${more}): ` +
          "`timeoutMs` can limit that",
      );
    }
  }
}

/** @param {Entry} entry */
function describe({ change, collection }) {
  const document = change.key ? `, document ${change.key}` : "";
  return `${change.operation || "change"} in ${collection}${document}`;
}

/** @param {Entry} entry */
const noteFor = ({ seq, message }) => `${seq} ${message.timestampNanos}`;

/** @param {Entry} entry */
function killed(entry) {
  const problem = `the process died or froze during the last attempt at message ${entry.seq}`;
  return { error: new Error(`${problem} (${describe(entry)})`) };
}
