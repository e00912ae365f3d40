// Loss detection: a state machine without I/O or a clock, ported from the Python client.
//
// JetStream doesn't tell a consumer that messages were removed before it read them, and gaps in
// sequence numbers are normal. The audit decides which gaps are losses.
// docs/dev/loss-detection.md has its theory of operation.

import { NO_LINK, isTransient, resolveLink, toMs } from "./delivery.mjs";
import { covers, keyToToken } from "./names.mjs";
import { accountsFor, advance, startAt } from "./position.mjs";
import { publicationIn } from "./publication.mjs";

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { Delivery, Link, StreamState } from "./delivery.mjs" */
/** @import { Position } from "./position.mjs" */

/**
 * A pull, and the facts that the audit has asked for since.
 *
 * @typedef {object} Round
 * @property {JsMsg[]} messages
 * @property {boolean} isDue Whether the caller will yield the position even without messages.
 * @property {StreamState} [state]
 * @property {Link} [marker]
 * @property {{oldestSeq: number, oldestSubject: string, newerSeq: number}} [search] The oldest
 *   matching message, and the first that was stored later than the anchor; 0 if there is none.
 */

/**
 * What to do about a round.
 *
 * @typedef {object} Verdict
 * @property {"state" | "marker" | "search" | "wait" | "accept" | "reopen" | "lost"} kind
 * @property {string} [reason]
 * @property {Delivery[]} [deliveries] With `reopen`, the messages before the suspected loss.
 */

const RESTORED = "it has reused sequence numbers, as it does after a restore";
const RECREATED = "it was deleted and created again";
const SHORT = "messages were removed while they were waiting to be read";
const COLLECTIONS_KEPT = 10_000;

/** Decides whether a follower has missed a message. docs/dev/loss-detection.md has the rules. */
export class Audit {
  /** The subject of the anchor or its witness, if known. A round's state must ask about it. */
  anchorSubject = "";
  #hasAccepted = false;
  #hasSuspicion = false;
  /** @type {Map<string, number>} Each collection's last delivered event, by subject filter. */
  #lastEvents = new Map();
  /** The lower bound for the values of `#lastEvents`, and the default for missing ones. */
  #baseline;
  /** How many messages of a new follower's backlog are due, and where that ends at most. */
  #backlog = 0;
  #backlogEnd = 0;
  /** Whether only the count can show that the backlog was complete so far. */
  #hasBacklogGap = false;
  /** Up to where the marker was compared with the delivered events. */
  #markedSeq = -1;
  /** Whether the follower may still begin anywhere, so that nothing can be lost. */
  #isNew;

  // The rest belongs to one consumer.
  #opened;
  #hasReadAnchor = false;
  /** Whether the consumer has passed a round. */
  #isSettled = false;
  #pending = 0;
  /** @type {StreamState[]} The latest states since the last message, each before an empty pull. */
  #quietStates = [];

  /**
   * @param {string} stream
   * @param {string} subject
   * @param {Position | null} position
   * @param {boolean} complete
   * @param {StreamState} state
   */
  constructor(stream, subject, position, complete, state) {
    this.stream = stream;
    this.subject = subject;
    const { createdS } = state;
    /** @type {Position} */
    this.position = position ?? startAt(0, createdS, createdS * 1000, 0);
    this.state = this.#opened = state;
    this.#isNew = !position && !complete;
    this.#baseline = this.position.anchor ?? 0;
  }

  /**
   * Begin with a new consumer on `state.leader`, and return its first sequence number.
   *
   * @param {StreamState} state
   */
  open(state) {
    if (this.#isNew) this.position = startAt(0, state.createdS, state.nowMs, state.lastSeq);
    this.state = this.#opened = state;
    this.#hasReadAnchor = this.#isSettled = false;
    this.#pending = 0;
    this.#quietStates = [state];
    const { seq, anchor } = this.position;
    return anchor === null ? seq + 1 : Math.max(anchor, 1);
  }

  /**
   * Return a round's verdict, or name a fact to add to the round before the next call.
   *
   * @param {Round} round
   * @returns {Verdict}
   */
  judge(round) {
    const { state } = round;
    const messages = this.#skipDelivered(round.messages);
    if (round.messages.length && !messages.length) return { kind: "wait" };
    if (state) {
      if (state.leader !== this.#opened.leader || state.createdS !== this.#opened.createdS) {
        return { kind: "reopen", reason: "the stream has another leader" };
      }
      this.state = state;
    } else if (this.#hasSuspicion || this.#isNew || !messages.length) return { kind: "state" };
    if (!messages.length) return this.#judgeSilence(round);
    if (messages[0].seq <= this.position.seq) return this.#rewind();
    return this.#judgeMessages(round, messages);
  }

  /**
   * Drop the anchor and the markers that a new consumer sends again.
   *
   * @param {JsMsg[]} messages
   */
  #skipDelivered(messages) {
    const { seq, anchor, anchorNs } = this.position;
    for (const [index, message] of messages.entries()) {
      if (message.seq === anchor && message.timestampNanos === anchorNs) {
        this.#hasReadAnchor = true;
        this.anchorSubject = message.subject;
      } else if (message.seq > seq || (message.seq >= (anchor ?? 0) && !isTransient(message))) {
        return messages.slice(index);
      }
    }
    return [];
  }

  /**
   * @param {Round} round
   * @param {JsMsg[]} messages
   * @returns {Verdict}
   */
  #judgeMessages(round, messages) {
    const [first] = messages;
    // The server's delete markers have no links, so the next event's link spans the first gap.
    const event = messages.find(({ headers }) => !headers?.has("Nats-Marker-Reason"));
    let link = event ? linkOf(event, this.stream) : NO_LINK;
    if (!event && this.#overtaken()) {
      if (!round.marker) return { kind: "marker" };
      if (this.#isAnchor(round.marker)) link = round.marker;
    }
    if (this.#isNew) this.#begin(first, link);
    if (this.#isBroken(link) && !this.#isSuperseded(first)) {
      return this.#suspect(`message ${link.previous} was removed before it was read`);
    }
    const isEmpty = first.seq === this.position.seq + 1 || this.#bridges(link);
    if (this.#isShort(first, isEmpty)) return this.#suspect(SHORT);
    if (!isEmpty && this.#hasPendingDropped(first)) {
      return { kind: "reopen", reason: "pending messages were removed" };
    }
    const objection = isEmpty && this.#isSettled ? null : this.#examine(round, link, isEmpty);
    if (objection) return objection;
    this.#settle(round);
    const deliveries = this.#trace(messages, isEmpty);
    this.#quietStates = [this.state];
    if (deliveries.length === messages.length) return { kind: "accept", deliveries };
    return { kind: "reopen", reason: "a gap needs a closer look", deliveries };
  }

  /**
   * @param {Round} round
   * @returns {Verdict}
   */
  #judgeSilence(round) {
    // One empty pull proves nothing: it can expire while the server is still searching.
    const states = [...this.#quietStates.slice(-2), this.state];
    const isProven = states.length === 3;
    if (isProven && this.state.lastSeq < this.position.seq) return this.#rewind();
    const canPass = isProven && states[0].lastSeq >= this.position.seq;
    /** @type {Verdict} */
    const verdict = canPass ? this.#passSilence(round, states[0]) : { kind: "wait" };
    if (verdict.kind === "wait" || verdict.kind === "accept") this.#quietStates = states;
    return verdict;
  }

  /**
   * Advance the position to the end of the `earlier` stream, which has no message for it.
   *
   * @param {Round} round
   * @param {StreamState} earlier
   * @returns {Verdict}
   */
  #passSilence(round, earlier) {
    const end = earlier.lastSeq;
    if (this.#isNew) this.position = { ...this.position, seq: end, preexistingSeq: end };
    const isEmpty = end === this.position.seq;
    const isShort = this.#backlog > 0 && end >= this.#backlogEnd;
    const suspectsLoss =
      isShort || this.#isOtherStream() || this.#lacksAnchor() || (!isEmpty && this.#overtaken());
    const isCheckDue = this.#markedSeq < 0 || (round.isDue && this.#markedSeq !== end);
    if (!round.marker && (suspectsLoss || isCheckDue)) return { kind: "marker" };
    const link = round.marker ?? NO_LINK;
    if (link.previous > end && covers(this.subject, link.events)) {
      // That event will arrive, or a later round finds it gone.
      if (suspectsLoss) return { kind: "wait" };
    } else if (this.#isBroken(link)) {
      return this.#suspect(`message ${link.previous} was removed before it was read`);
    } else if (isShort && (this.#hasBacklogGap || !this.#isAnchor(link))) {
      return this.#suspect(SHORT);
    } else {
      const objection = this.#examine(round, link, isEmpty || this.#bridges(link));
      if (objection) return objection;
    }
    this.#settle(round);
    if (round.marker) this.#markedSeq = end;
    if (isShort) this.#backlog = 0;
    this.#pending = 0;
    const storedMs = Math.max(this.position.storedMs, earlier.nowMs);
    this.position = { ...this.position, seq: end, storedMs };
    return { kind: "accept", deliveries: [] };
  }

  /**
   * Start a new follower at its first message, whatever was removed before that.
   *
   * @param {JsMsg} first
   * @param {Link} link
   */
  #begin(first, link) {
    const { state } = this;
    const [seq, storedMs] = [first.seq - 1, toMs(first.timestampNanos)];
    this.position = startAt(seq, state.createdS, storedMs, Math.max(this.position.preexistingSeq, seq));
    // The server miscounts pending messages if the oldest ones are removed as it starts.
    const isExact = !state.isExpired(storedMs - 1000) && state.firstSeq === this.#opened.firstSeq;
    const isCountable =
      this.subject.startsWith(`${this.stream}.`) && (isExact || link.events === this.subject);
    if (isCountable && !state.removesSingleMessages) {
      this.#backlog = first.info.pending + 1;
      this.#backlogEnd = Math.max(state.lastSeq, first.seq);
    }
  }

  /**
   * Check the gap after the position, which `link` spans. Returns null if all is well.
   *
   * @param {Round} round
   * @param {Link} link
   * @param {boolean} isEmpty
   * @returns {Verdict | null}
   */
  #examine({ state, search }, link, isEmpty) {
    if (this.#isAnchor(link)) return null;
    if (this.#isOtherStream()) return this.#suspect(RECREATED);
    const isOwnLink = link.events === this.subject;
    if (isOwnLink && accountsFor(this.position, link.previous)) return null;
    if (!state) return { kind: "state" };
    if (!isEmpty && this.#overtaken()) return this.#suspect(this.#overtaken());
    if (!this.#lacksAnchor()) return null;
    if (!search) return { kind: "search" };
    const anchor = this.position.anchor ?? 0;
    if ((search.newerSeq && search.newerSeq < anchor) || (isOwnLink && link.previous < anchor)) {
      return this.#suspect(RESTORED);
    }
    if (isEmpty || (search.oldestSeq && search.oldestSeq <= this.position.seq)) return null;
    return this.#suspect("all messages that were read are gone, as they are after a purge");
  }

  /**
   * Follow a round whose first gap has passed, and advance over the messages that are safe.
   *
   * @param {JsMsg[]} messages
   * @param {boolean} isFirstGapEmpty
   */
  #trace(messages, isFirstGapEmpty) {
    if (this.#lastEvents.size > COLLECTIONS_KEPT) {
      this.#lastEvents.clear();
      this.#baseline = this.position.anchor ?? 0;
    }
    /** @type {Delivery[]} */
    const deliveries = [];
    for (const [index, message] of messages.entries()) {
      const [link, anchor] = [linkOf(message, this.stream), this.position.anchor ?? 0];
      const isEmpty =
        (index ? message.seq === this.position.seq + 1 : isFirstGapEmpty) ||
        (link.events === this.subject && link.previous === anchor);
      if (index && this.#isBroken(link) && !this.#isSuperseded(message)) break;
      if ((index && !isEmpty && this.#hasPendingDropped(message)) || this.#isShort(message, isEmpty)) break;
      if (this.#backlog) {
        this.#hasBacklogGap ||= !isEmpty;
        this.#backlog = message.seq > this.#backlogEnd ? 0 : this.#backlog - 1;
      }
      if (!isTransient(message)) {
        this.#hasReadAnchor = true;
        this.anchorSubject = message.subject;
        if (message.subject.startsWith(`${this.stream}.`)) {
          if (link.events) this.#lastEvents.set(link.events, message.seq);
          else this.#baseline = message.seq; // it may be an event of any collection
        }
      }
      this.#pending = message.info.pending;
      this.position = advance(this.position, message);
      deliveries.push({ message, position: this.position });
    }
    return deliveries;
  }

  /**
   * Record that the gap after the position has passed, and what became of the anchor.
   *
   * @param {Round} round
   */
  #settle({ state, search }) {
    this.position = { ...this.position, createdS: this.state.createdS };
    if (search?.oldestSeq && search.oldestSeq <= this.position.seq) {
      this.anchorSubject = search.oldestSubject;
    } else if (state && this.#isAnchorGone()) {
      this.position.anchorNs = 0n;
      this.anchorSubject = "";
    }
    this.#isSettled = this.#hasAccepted = true;
    this.#isNew = this.#hasSuspicion = false;
  }

  /**
   * Report a loss only if a second consumer comes to that conclusion as well.
   *
   * @param {string} reason
   * @returns {Verdict}
   */
  #suspect(reason) {
    const kind = this.#hasSuspicion ? "lost" : "reopen";
    this.#hasSuspicion = true;
    return { kind, reason };
  }

  /**
   * Handle a stream that has changed before the position. After the anchor, that is safe.
   *
   * @returns {Verdict}
   */
  #rewind() {
    const { anchor, anchorNs, storedMs } = this.position;
    if (this.#isOtherStream()) return this.#suspect(RECREATED);
    if (anchor === null || (anchor && !this.#hasReadAnchor)) return this.#suspect(RESTORED);
    this.position = { ...this.position, seq: anchor, storedMs: toMs(anchorNs) || storedMs };
    return { kind: "reopen", reason: "the stream has changed after the last delivered message" };
  }

  /** @param {Link} link */
  #isAnchor({ events, previous }) {
    return events === this.subject && previous > 0 && previous === this.position.anchor;
  }

  /**
   * Say whether a link refers to an event that should have been delivered, and wasn't.
   *
   * @param {Link} link
   */
  #isBroken({ events, previous }) {
    if (previous <= this.position.preexistingSeq || !covers(this.subject, events)) return false;
    if (events === this.subject) return previous > (this.position.anchor ?? 0);
    // A marker may spell the filter differently than the events do, so try every collection.
    const received = Math.max(this.#lastEvents.get(events) ?? 0, this.#baseline);
    return previous > received && ![...this.#lastEvents.values()].includes(previous);
  }

  /**
   * Say whether a link shows that the gap after the position has no matching event.
   *
   * @param {Link} link
   */
  #bridges({ events, previous }) {
    if (events === this.subject) return accountsFor(this.position, previous);
    return covers(events, this.subject) && previous <= this.position.seq;
  }

  /**
   * Say whether the stream drops a document's older events when a new one arrives.
   *
   * @param {JsMsg} message
   */
  #isSuperseded({ headers, subject }) {
    const key = headers?.get("Mnc-Id"); // without it, the subject ends with the id
    return this.state.isCompacted && (!key || subject.split(".").map(keyToToken).includes(key));
  }

  /** @param {JsMsg} message */
  #hasPendingDropped({ info }) {
    return info.pending + 1 < this.#pending && !this.state.removesSingleMessages;
  }

  /**
   * Say whether a new follower's backlog has lost messages before this one.
   *
   * @param {JsMsg} message
   * @param {boolean} isEmpty
   */
  #isShort({ seq, info }, isEmpty) {
    if (!this.#backlog || (isEmpty && !this.#hasBacklogGap)) return false;
    return seq > this.#backlogEnd || info.pending + 1 < this.#backlog;
  }

  /** Say whether the creation time has changed, and nothing shows that to be spurious. */
  #isOtherStream() {
    const { position, state } = this;
    if (state.createdS === position.createdS || this.#hasReadAnchor) return false;
    const beganMs = Math.min((state.createdS + 1) * 1000, state.firstMs);
    const isOlder = beganMs <= Math.max(position.storedMs, toMs(position.anchorNs));
    return !(isOlder && state.createdS > position.createdS);
  }

  #isAnchorGone() {
    if (this.anchorSubject && !this.state.hasSubject) return true;
    return !(this.#hasReadAnchor || this.#isSettled || this.state.isCompacted);
  }

  /** Say whether the anchor is gone although nothing routine has removed it. */
  #lacksAnchor() {
    const { position, state } = this;
    const isEvicted = (position.anchor ?? 0) < state.firstSeq && !state.isCompacted;
    const isDiscarded = this.subject.startsWith(`${this.stream}_deadletter.`);
    const isExplained = isEvicted || isDiscarded || state.isExpired(toMs(position.anchorNs));
    const isExpected = position.anchorNs > 0n && state.keepsReadMessages && !isExplained;
    return isExpected && this.#isAnchorGone();
  }

  /** Return why a limit may have removed messages after the position, or an empty string. */
  #overtaken() {
    const { position, state } = this;
    if (state.isExpired(position.storedMs)) {
      return `the position is older than the maximum age of ${state.maxAgeMs / 1000} s`;
    }
    // In a key-value bucket, the first message is gone whenever its key gets a new value.
    const isRoutine = state.removesSingleMessages && !state.evicts && this.#hasAccepted;
    const knownSeq = position.anchor ? position.seq : Math.max(position.seq, position.preexistingSeq);
    if (state.firstSeq <= knownSeq + 1 || isRoutine) return "";
    return `a limit or a purge has removed the messages before ${state.firstSeq}`;
  }
}

/**
 * Return the link of an event or a marker, or NO_LINK.
 *
 * @param {JsMsg} message
 * @param {string} stream
 * @returns {Link}
 */
export function linkOf(message, stream) {
  const [first, second] = message.subject.split(".", 2);
  if (message.headers?.has("Nats-Stream-Source")) return NO_LINK; // a copy, with other numbers
  if (first === `${stream}_position`) return publicationIn(message, stream).link;
  const [link, events] = message.headers?.get("Mnc-Previous").split(" ") ?? [""];
  if (first !== stream || !/^-?\d+$/.test(link)) return NO_LINK;
  return {
    events: events ?? `${first}.${second}.>`,
    previous: resolveLink(Number(link), message.seq),
  };
}
