// Decides which of a partition's unacknowledged changes may be handled and acknowledged. Pure.
//
// Four rules keep each document's changes in order, whichever replicas JetStream delivers them to:
//
// 1. A replica starts handlers only if its window is *complete*: it holds all unacknowledged messages.
// 2. It starts and acknowledges them only during its *lease*, in which JetStream redelivers nothing.
//    A new leader breaks that promise, so a replica whose pin may have lapsed starts nothing either.
// 3. A change is started, unless both are in one batch, only after the consumer has confirmed the
//    acknowledgement of the document's previous change. A document's newest handled change is
//    acknowledged last, so that a redelivery always ends with it.
// 4. Once a delivery has gone elsewhere, the window *drains*: its running handlers finish, and the
//    other messages go back to JetStream.
//
// A *barrier*, such as a drop, waits for all earlier changes, and all later ones wait for it. A
// snapshot's boundaries are barriers that make way for failures, so that a failing document holds
// up only itself. The begin passes what has failed. Later changes pass the end only while it waits
// for a failing change, and the end then waits for their calls. An end that still waits when its
// collection's next snapshot begins is *superseded*, and gets no call: a copy would remove the
// documents that the next snapshot hasn't reached yet.
//
// A replica has a *claim* for as long as it can prove that no other window has been complete since
// its own. No other replica can be running a handler then, so two shortcuts are safe. The replica
// *recalls* the deliveries that it has missed, which would otherwise take `ack_wait` to come again.
// And if a slow call keeps the window from draining, it *reclaims* the pin and the other messages.

import { PIN_MS } from "./consumer.mjs";
import { inStreamOrder } from "./entry.mjs";

/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Entry, Role } from "./entry.mjs" */

/** The sequence numbers of missed deliveries are unknown, so a recall names all candidates. */
const MAX_RECALLED = 50_000;

/**
 * The end of the unbroken series of deliveries that followed a complete window.
 *
 * @typedef {object} Claim
 * @property {number} consumerSeq
 * @property {number} seq
 * @property {string} pin
 * @property {number} reportedAtMs When the replica last reported progress on the complete window.
 * @property {boolean} [hasSurvivedGap]
 */

/**
 * The consumer's state, and the circumstances of the request for it.
 *
 * @typedef {object} Reading
 * @property {ConsumerState} state
 * @property {number} missing The number of unacknowledged messages, minus that of the entries at
 *   `askedAtMs`.
 * @property {number} askedAtMs
 * @property {number} reportedAtMs When the replica had last reported progress on all entries.
 */

/**
 * What a replica has to do after comparing its window with the consumer.
 *
 * @typedef {object} Confirmation
 * @property {Entry[]} disowned The started changes that another replica may have received.
 * @property {number[]} recalled The stream sequence numbers to reject, so that JetStream delivers
 *   them again.
 */

/**
 * The changes at the beginning of a window that can't start, and whose keys block later ones.
 *
 * Searches for batches share a Front, or their cost would grow with the square of the concurrency.
 * A Front is outdated as soon as one of its changes fails or leaves the window.
 */
export class Front {
  /** @type {Set<string>} */
  keys = new Set();
  lastSeq = 0;

  /**
   * Add a window's changes up to the first one that may start or is a barrier.
   *
   * @param {Iterable<Entry>} entries In stream order.
   */
  extend(entries) {
    for (const entry of entries) {
      if (entry.seq <= this.lastSeq) continue;
      const mayStart = entry.state === "waiting" && !entry.isAmong(this.keys);
      if (mayStart || !entry.key || entry.boundary) return;
      entry.addTo(this.keys);
      this.lastSeq = entry.seq;
    }
  }
}

/** The messages that one replica holds of one consumer, in stream order once it is complete. */
export class Window {
  /** @type {Map<number, Entry>} */
  entries = new Map();
  sizeBytes = 0;
  /** No later change has failed, so the search for failed changes ends here. */
  #lastFailedSeq = 0;
  /** @type {"collecting" | "complete" | "draining" | "reclaiming"} */
  #mode = "collecting";
  /** Whether the consumer may deliver several messages at once, to its pinned replica. */
  isPinned = false;
  /** The id for the next pull. */
  pin = "";
  /** The id that was reclaimed from another replica, which may still be using it. */
  #sharedPin = "";
  /** The number of the last delivery to this replica. */
  consumerSeq = -1;
  /** Whether a delivery has gone elsewhere since the window was last empty or complete. */
  #hasGap = false;
  #highestSeq = 0;
  /** How many redelivered messages a collecting window must end up with; 0 if unknown. */
  #redeliveriesDue = 0;
  /** @type {Claim | null} */
  #claim = null;
  /**
   * Started changes whose lease has ended, so that a direct redelivery isn't repeated.
   *
   * @type {Map<number, Entry>}
   */
  #disowned = new Map();
  /** @type {Reading[]} The last two, the newest first. */
  #readings = [];
  #leasedUntilMs = -Infinity;
  #pinnedUntilMs = -Infinity;
  #isInterrupted = false;
  #leaseMs;
  #isKeyed;

  /**
   * @param {number} ackWaitMs
   * @param {{isKeyed: boolean}} options Unless keyed, the changes of all documents stay in order.
   */
  constructor(ackWaitMs, { isKeyed }) {
    this.#leaseMs = ackWaitMs / 2;
    this.#isKeyed = isKeyed;
  }

  get size() {
    return this.entries.size;
  }

  list() {
    return [...this.entries.values()];
  }

  // --- ownership ---------------------------------------------------------------------------------

  /** Only this class changes the mode. docs/dev/worker-design.md lists the transitions. */
  get mode() {
    return this.#mode;
  }

  /**
   * Whether this replica has the pin, or still works on a window whose pin has lapsed.
   *
   * Only a delivery brings a new pin, and none comes if the window holds the whole backlog.
   */
  get hasPartition() {
    return !!this.pin || (this.isPinned && this.size > 0 && this.#mode === "complete");
  }

  /** Start no more calls, so that the messages can go back to JetStream. */
  drain() {
    this.#mode = "draining";
  }

  /** Drain, and let the pin lapse, so that another replica gets the partition. */
  leave() {
    this.pin = "";
    this.drain();
  }

  /** Note that the consumer has rejected the pin, and may therefore have a new leader. */
  losePin() {
    this.pin = "";
    this.interrupt();
  }

  /** @param {Entry} entry */
  receive(entry) {
    const { message, seq } = entry;
    const consumerSeq = message.info.deliverySequence;
    const held = this.entries.get(seq);
    const isNext = consumerSeq === this.consumerSeq + 1;
    const isOlder = seq <= this.#highestSeq && !held;
    this.pin = message.headers?.get("Nats-Pin-Id") ?? "";
    this.isPinned = !!this.pin;
    this.#hasGap = this.size > 0 && (this.#hasGap || !isNext);
    if (!this.size) {
      this.#leasedUntilMs = Infinity;
      this.#highestSeq = this.#redeliveriesDue = 0;
      // Without a pin, a new message is only delivered after all others were acknowledged.
      const isOnly = !this.isPinned || (isNext && this.#mode === "complete");
      this.#mode = isOnly && !entry.earlierDeliveries ? "complete" : "collecting";
    } else if (this.#mode !== "reclaiming" && (!isNext || (isOlder && this.#mode === "complete"))) {
      this.#mode = "draining";
      this.#isInterrupted = true;
    }
    this.#leasedUntilMs = Math.min(this.#leasedUntilMs, this.#leaseOf(consumerSeq));
    this.consumerSeq = consumerSeq;
    this.#highestSeq = Math.max(this.#highestSeq, seq);
    const claim = this.#claim;
    if (claim && claim.consumerSeq + 1 === consumerSeq) {
      claim.consumerSeq = consumerSeq;
      claim.pin = this.pin;
      claim.seq = Math.max(claim.seq, seq);
    }
    if (held) {
      held.message = message;
    } else {
      this.entries.set(seq, entry);
      this.sizeBytes += message.data.length;
      if (!entry.key && this.#isKeyed) markBoundary(entry);
    }
  }

  /**
   * Date a delivery by the consumer's state: it may be late, and doesn't name its pull.
   *
   * @param {number} consumerSeq
   */
  #leaseOf(consumerSeq) {
    const before = this.#readings.find((it) => it.state.consumerSeq < consumerSeq);
    return before ? before.reportedAtMs + this.#leaseMs : -Infinity;
  }

  /**
   * Say whether to wait for late deliveries, and read again before calling `confirm`.
   *
   * @param {Reading} reading
   */
  lacksDeliveries({ state, missing }) {
    const isBehind = state.consumerSeq !== this.consumerSeq;
    if (this.#mode === "complete" && this.isPinned) return isBehind || missing > 0;
    return isBehind && this.size > 0;
  }

  /**
   * Apply the consumer's state, and renew the lease.
   *
   * @param {Reading} reading
   * @param {number} nowMs
   * @returns {Confirmation}
   */
  confirm(reading, nowMs) {
    const { state, missing, askedAtMs, reportedAtMs } = reading;
    // No progress report takes a message out of the queue for redelivery.
    const isOverdue = this.size > 0 && nowMs >= this.#leasedUntilMs + this.#leaseMs / 2;
    this.#readings = [reading, ...this.#readings.slice(0, 1)];
    this.#leasedUntilMs = reportedAtMs + this.#leaseMs;
    this.#isInterrupted = false;
    this.isPinned = state.isPinned;
    this.#pinnedUntilMs = askedAtMs + PIN_MS;
    if (this.pin !== state.pin) this.pin = "";
    this.#hasGap ||= state.consumerSeq !== this.consumerSeq;
    const isLost = this.#hasGap && (isOverdue || !this.isPinned);
    if (isLost || state.consumerSeq < this.consumerSeq) {
      const started = this.clear().filter((it) => it.state === "running" || it.state === "done");
      if (started.length) this.#disowned = new Map(started.map((it) => [it.seq, it]));
      return { disowned: started, recalled: [] };
    }
    if (isOverdue && this.isPinned) this.#drainWithoutClaim();
    let recalled = this.#testClaim(state);
    if (this.#mode === "reclaiming") recalled = this.#continueReclaiming(reading);
    else if (this.#hasGap || (this.#mode === "complete" && missing > 0)) this.#mode = "draining";
    else if (this.#mode === "collecting") this.#continueCollecting(reading);
    if (this.#mode === "complete" && this.isPinned) {
      const { consumerSeq, pin } = this;
      this.#claim = { consumerSeq, seq: state.deliveredSeq, pin, reportedAtMs };
    }
    return { disowned: [], recalled: nowMs < this.#pinnedUntilMs ? recalled : [] };
  }

  /** @param {Reading} reading */
  #continueCollecting({ state, missing }) {
    // A new leader redelivers messages early, so their former owner may still acknowledge them.
    // Each of those would hide a missing message from the count.
    const redelivered = this.list().filter((it) => it.earlierDeliveries);
    if (redelivered.length) this.#redeliveriesDue ||= redelivered.length + missing;
    if (missing > 0) return;
    const hasTooFew = redelivered.length > 0 && redelivered.length < this.#redeliveriesDue;
    const isMiscounted = hasTooFew || redelivered.some((it) => it.seq <= state.acknowledgedSeq);
    if (missing < 0 || (isMiscounted && this.isPinned)) this.#mode = "draining";
    else this.#complete();
  }

  #complete() {
    this.#mode = "complete";
    this.#hasGap = false;
    this.entries = new Map([...this.entries].sort(([a], [b]) => a - b));
    this.#skipHandled();
  }

  /** Skip what has come straight back, unless its document's earlier change is repeated. */
  #skipHandled() {
    const repeated = new Set();
    for (const [seq, entry] of this.entries) {
      const earlier = this.#disowned.get(seq);
      const isHandled =
        earlier?.state === "done" &&
        earlier.message.timestampNanos === entry.message.timestampNanos &&
        earlier.deliveries === entry.earlierDeliveries;
      if (isHandled && !entry.isAmong(repeated)) entry.state = "done";
      else entry.addTo(repeated);
    }
    this.#disowned.clear();
  }

  /** Suspend the lease until the next `confirm`, because a server may have restarted. */
  interrupt() {
    this.#isInterrupted = true;
  }

  /** @param {number} nowMs */
  isLeased(nowMs) {
    return nowMs < this.#leasedUntilMs && !this.#isInterrupted;
  }

  /** @param {number} nowMs */
  notePull(nowMs) {
    if (nowMs < this.#pinnedUntilMs) this.#pinnedUntilMs = nowMs + PIN_MS;
  }

  /** @param {number} nowMs */
  mayStart(nowMs) {
    const hasStalled = this.isPinned && nowMs >= this.#pinnedUntilMs;
    return this.#mode === "complete" && this.isLeased(nowMs) && !hasStalled;
  }

  /** @param {Entry} entry */
  holds(entry) {
    return this.entries.get(entry.seq) === entry;
  }

  /** @param {Entry} entry */
  remove(entry) {
    if (!this.holds(entry)) return;
    this.entries.delete(entry.seq);
    this.sizeBytes -= entry.message.data.length;
  }

  /** Forget all entries, and return them. */
  clear() {
    // Another replica may have reclaimed the pin.
    if (this.#hasGap && !this.#isClaimedPin(this.pin)) this.pin = "";
    const entries = this.list();
    this.entries.clear();
    this.sizeBytes = 0;
    this.#mode = "collecting";
    this.#claim = null;
    return entries;
  }

  // --- the claim ---------------------------------------------------------------------------------

  /** @param {string} pin */
  #isClaimedPin(pin) {
    return !!pin && pin === this.#claim?.pin && pin !== this.#sharedPin;
  }

  #drainWithoutClaim() {
    this.#mode = "draining";
    this.#claim = null;
  }

  /**
   * At the first gap, either end the claim or return the deliveries to recall.
   *
   * @param {ConsumerState} state
   */
  #testClaim(state) {
    const claim = this.#claim;
    if (!claim || claim.hasSurvivedGap || state.consumerSeq === claim.consumerSeq) return [];
    const held = this.list().filter(({ seq }) => state.acknowledgedSeq < seq && seq <= claim.seq);
    // Another window can only have been complete with the pin and a delivery of every message.
    claim.hasSurvivedGap =
      this.#isClaimedPin(state.pin) ||
      (held.length > 0 && state.consumerSeq - claim.consumerSeq < state.unacknowledged) ||
      held.some((it) => it.state === "running" && it.receivedAtMs < claim.reportedAtMs);
    if (claim.hasSurvivedGap) return this.#missed(claim, state);
    this.#claim = null;
    return [];
  }

  /**
   * @param {Claim} claim
   * @param {ConsumerState} state
   */
  #missed(claim, { deliveredSeq }) {
    const firstSeq = Math.max(claim.seq, deliveredSeq - MAX_RECALLED) + 1;
    const missed = [];
    for (let seq = firstSeq; seq <= deliveredSeq; seq++) {
      if (!this.entries.has(seq)) missed.push(seq);
    }
    return missed;
  }

  /**
   * Try to complete a draining window again, and say whether that has begun.
   *
   * @param {number} nowMs
   */
  reclaim(nowMs) {
    if (this.#claim && this.isLeased(nowMs) && !this.nextAcknowledgements(nowMs).length) {
      this.#mode = "reclaiming";
    }
    return this.#mode === "reclaiming";
  }

  /**
   * Pull with the other replica's pin, which that replica gives up when it sees a gap.
   *
   * @param {Reading} reading
   */
  #continueReclaiming({ state, missing }) {
    const entries = inStreamOrder(this.entries.values());
    const isRunning = entries.some((it) => it.state === "running");
    if (!this.#claim || !isRunning || missing < 0 || entries[0].seq <= state.acknowledgedSeq) {
      this.#drainWithoutClaim();
      return [];
    }
    if (state.pin !== this.pin) this.pin = this.#sharedPin = state.pin;
    if (missing) return this.#missed(this.#claim, state);
    if (state.consumerSeq !== this.consumerSeq) {
      // The other replica hasn't seen a gap yet.
      const newest = entries.findLast((it) => it.state === "waiting");
      return newest ? [newest.seq] : [];
    }
    this.#complete();
    return [];
  }

  // --- order -------------------------------------------------------------------------------------

  /**
   * Call this for the newest of the entries that have lost the role `new`.
   *
   * @param {Entry} entry
   */
  noteFailure({ seq }) {
    this.#lastFailedSeq = Math.max(this.#lastFailedSeq, seq);
  }

  get mayHaveFailures() {
    return this.#lastFailedSeq > 0;
  }

  /**
   * Return the failed changes that wait for nothing but their backoff, if `mayStart`. There are none
   * without a pin.
   */
  failedHeads() {
    if (!(this.mayHaveFailures && this.isPinned)) return [];
    const heads = [];
    const seen = new Set();
    const endSeq = this.#lastFailedSeq;
    let mayOvertake = true;
    this.#lastFailedSeq = 0;
    for (const entry of this.entries.values()) {
      if (entry.seq > endSeq) break;
      if (entry.role !== "new") {
        this.#lastFailedSeq = entry.seq;
        const isNext =
          entry.key && !entry.boundary
            ? mayOvertake && !entry.isAmong(seen)
            : this.#mayStartEvent(entry);
        if (isNext && entry.state === "waiting") heads.push(entry);
      }
      mayOvertake &&= this.#isKeyed && !this.isBarrier(entry);
      entry.addTo(seen);
    }
    return heads;
  }

  /**
   * Return the oldest changes with these roles that one call may take, if `mayStart`.
   *
   * @param {number} nowMs
   * @param {Role[]} roles
   * @param {{fromSeq?: number, front?: Front}} options
   * @returns {Entry[]}
   */
  nextBatch(nowMs, roles, { fromSeq = 0, front = new Front() } = {}) {
    if (this.#isKeyed) front.extend(this.entries.values());
    const batch = [];
    const blocked = new Set();
    let limit = Infinity;
    for (const entry of this.entries.values()) {
      if (entry.seq <= front.lastSeq) continue;
      const isDue = entry.state === "waiting" && entry.retryAtMs <= nowMs;
      let isReady = isDue && entry.seq >= fromSeq && roles.includes(entry.role);
      if (!entry.key || entry.boundary) {
        if (isReady && this.#mayStartEvent(entry)) return batch.length ? batch : [entry];
        if (this.isBarrier(entry)) return batch;
        isReady = false;
      }
      const mayRun = isReady && !entry.isAmong(front.keys) && !entry.isAmong(blocked);
      if (mayRun && batch.length < entry.batchLimit) {
        limit = Math.min(limit, entry.batchLimit);
        if (batch.push(entry) >= limit) break;
      } else if (this.#isKeyed) entry.addTo(blocked);
      else break;
    }
    return batch;
  }

  /**
   * Say whether no later change may start.
   *
   * @param {Entry} entry
   */
  isBarrier(entry) {
    if (entry.boundary !== "snapshotEnd") return !entry.key;
    return !(entry.isShared ? entry.isPassed : this.waitsForFailure(entry));
  }

  /** @param {Entry} entry */
  isFirst(entry) {
    return this.entries.values().next().value === entry;
  }

  /** @param {Entry} end */
  waitsForFailure({ seq }) {
    return this.list().some((it) => it.seq < seq && it.failures > 0 && it.state !== "done");
  }

  /**
   * Say whether a later change has a call, which may be that of `onGiveUp`.
   *
   * @param {Entry} end
   */
  isOvertaken({ seq }) {
    return this.list().some((it) => it.seq > seq && ["running", "failed"].includes(it.state));
  }

  /**
   * Decide for an event without a document. A shared one then waits for other partitions.
   *
   * @param {Entry} event
   */
  #mayStartEvent(event) {
    if (event.boundary !== "snapshotEnd") return this.isFirst(event) || this.#mayPassFailures(event);
    if (event.isShared && this.waitsForFailure(event)) {
      return this.list().find((it) => it.boundary) === event; // to tell the other partitions
    }
    return this.isFirst(event) && !this.isOvertaken(event);
  }

  /**
   * Say whether this is a snapshot's begin, and all before it waits for a failure.
   *
   * @param {Entry} begin
   */
  #mayPassFailures(begin) {
    if (begin.boundary !== "snapshotBegin") return false;
    const heldUp = new Set();
    for (const entry of this.entries.values()) {
      if (entry === begin) return true;
      if (this.isBarrier(entry) || (entry.boundary && entry.collection === begin.collection)) break;
      if (!(entry.failures || entry.isAmong(heldUp) || entry.boundary)) break;
      entry.addTo(heldUp);
    }
    return false;
  }

  /**
   * Say whether a later snapshot has begun while this end lets changes pass.
   *
   * @param {Entry} end
   */
  isSuperseded(end) {
    if (this.isBarrier(end)) return false;
    const begins = this.list().filter((it) => it.boundary === "snapshotBegin");
    return begins.some((it) => it.collection === end.collection && it.seq > end.seq);
  }

  /** Partition 0 decides about a shared end, while that waits for the other partitions. */
  #skipSupersededEnds() {
    for (const entry of this.entries.values()) {
      const isOwnEnd = entry.boundary === "snapshotEnd" && !entry.isShared;
      if (isOwnEnd && this.isSuperseded(entry)) entry.state = "done";
    }
  }

  /**
   * Return the handled changes to acknowledge at once, each document's in their order.
   *
   * @param {number} nowMs
   */
  nextAcknowledgements(nowMs) {
    // While the messages are counted, an acknowledgement in flight would falsify the count.
    const isCounting = this.#mode === "collecting" || this.#mode === "reclaiming";
    if (isCounting || !this.isLeased(nowMs)) return [];
    if (this.mayHaveFailures && this.#mode === "complete") this.#skipSupersededEnds();
    const entries = this.list();
    const end = entries.findLastIndex((it) => it.state === "done") + 1;
    const handled = [];
    const blocked = new Set();
    const newest = new Map(); // of each key that has several changes
    for (const entry of entries.slice(0, end)) {
      if (entry.state !== "done" || entry.isAmong(blocked)) {
        entry.addTo(blocked);
        continue;
      }
      handled.push(entry);
      newest.set(entry.key, newest.has(entry.key) && entry);
      if (entry.orderKey) newest.set(entry.orderKey, newest.has(entry.orderKey) && entry);
    }
    const postponed = new Set(newest.values());
    return handled.filter((it) => !postponed.has(it));
  }
}

/** @param {Entry} entry */
function markBoundary(entry) {
  const { operation, seq } = entry;
  if (operation === "snapshotBegin" || operation === "snapshotEnd") entry.boundary = operation;
  if (operation === "snapshotEnd") entry.key = String(seq); // no other has this key, so any may pass
}
