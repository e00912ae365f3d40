// Follows how far a partition's consumer has got, and notices where it may have skipped. Pure.
//
// JetStream moves a consumer past removed messages without a word. A replica sees only its own
// deliveries, so it derives suspected losses from these and from the consumer's state, and losses.mjs
// checks them against the stream.

import { isDeepStrictEqual } from "node:util";

/** @import { Link, Message } from "../delivery.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */

export const PROGRESS_NOTE = "mnc.progress";
const COLLECTIONS_KEPT = 10_000;
const NO_MESSAGE = { seq: 0, storedNs: 0n };

/**
 * A reason to suspect that events after `seq` were never delivered.
 *
 * - `gap`: this replica saw no deliveries for a range of sequence numbers.
 * - `backlog`: the backlog has shrunk by more than was delivered.
 * - `link`: `link` refers to a missing event.
 * - `tail`: a server may have lost the stream's end, including the message stored at `storedNs`.
 *
 * @typedef {{seq: number} & (
 *   {kind: "gap" | "backlog"} | {kind: "link", link: Link} | {kind: "tail", storedNs: bigint}
 * )} SuspectedLoss
 */

/**
 * Return what a replica has noted at its shutdown, unless that is outdated.
 *
 * @param {ConsumerState} state
 */
function noteIn(state) {
  const match = /^(\d+) (\d+) (\d+) (\d+) (\d+)$/.exec(state.metadata[PROGRESS_NOTE] ?? "");
  if (!match) return null;
  const [, consumerSeq, seq, backlog, lastSeq] = match.map(Number);
  const last = { seq: lastSeq, storedNs: BigInt(match[5]) };
  return consumerSeq === state.consumerSeq ? { seq, backlog, last } : null;
}

/** The consumer has delivered all its messages up to `seq`, except for `suspectedLosses`. */
export class Progress {
  seq = 0;
  /** @type {SuspectedLoss[]} */
  suspectedLosses = [];
  #consumerSeq = 0;
  #unseenSeq = 0;
  /** @type {Map<string, number>} Each collection's last event since #unseenSeq, by subject filter. */
  #lastEvents = new Map();
  #isExact = true;
  /** The latest message that was delivered here. */
  #last;
  #preexistingSeq;

  /**
   * @param {ConsumerState} state
   * @param {ConsumerState[]} partitions
   * @param {number} preexistingSeq
   */
  constructor(state, partitions, preexistingSeq) {
    const note = noteIn(state);
    this.#preexistingSeq = preexistingSeq;
    this.#last = note?.last ?? NO_MESSAGE;
    this.backlog = note?.backlog ?? state.undelivered;
    this.#jump(state.consumerSeq, note ? Math.max(note.seq, note.last.seq) : state.deliveredSeq);
    // The last replica may have returned messages, or ended before a check.
    if (note && note.seq < note.last.seq) this.suspectedLosses.push({ kind: "backlog", seq: note.seq });
    // A quiet partition's own numbers may be far older than the worker's last run.
    const others = partitions.filter((it) => !noteIn(it)).map((it) => it.deliveredSeq);
    this.suspectedLosses.push({ kind: "gap", seq: Math.max(this.seq, ...others) });
  }

  /** When the latest message that was delivered here was stored; 0 if there is none. */
  get lastStoredNs() {
    return this.#last.storedNs;
  }

  /**
   * Return the note for the next replica, which finds unchecked suspected losses again.
   *
   * @param {number} unhandledSeq The oldest message that was delivered but not handled, or 0.
   */
  toNote(unhandledSeq) {
    const unchecked = this.suspectedLosses.filter((it) => it.kind !== "tail").map((it) => it.seq);
    const seq = Math.min(unhandledSeq ? unhandledSeq - 1 : this.seq, ...unchecked);
    return [this.#consumerSeq, seq, this.backlog, this.#last.seq, this.#last.storedNs].join(" ");
  }

  /** @param {SuspectedLoss} checked */
  dismiss(checked) {
    this.suspectedLosses = this.suspectedLosses.filter((it) => !isDeepStrictEqual(it, checked));
  }

  /**
   * Continue after deliveries that this replica hasn't seen.
   *
   * @param {number} consumerSeq
   * @param {number} seq
   */
  #jump(consumerSeq, seq) {
    this.#consumerSeq = consumerSeq;
    this.seq = this.#unseenSeq = seq;
    this.#lastEvents.clear();
    this.#isExact = true;
  }

  /**
   * @param {number} consumerSeq
   * @param {number} backlog
   */
  #count(consumerSeq, backlog) {
    const deliveries = consumerSeq - this.#consumerSeq;
    const hasBacklogDropped = backlog + deliveries < this.backlog;
    if (deliveries < 0) {
      this.#last = NO_MESSAGE; // the consumer was reset
    } else if (hasBacklogDropped && this.suspectedLosses.every((it) => it.kind !== "backlog")) {
      this.suspectedLosses.push({ kind: "backlog", seq: this.seq });
    }
    this.backlog = backlog;
  }

  /**
   * Note a delivery. Pass its link only if the consumer gets the whole collection.
   *
   * @param {Message} message
   * @param {Link} link
   */
  deliver({ seq, info, redelivered, timestampNanos: storedNs }, link) {
    const consumerSeq = info.deliverySequence;
    this.#count(consumerSeq, info.pending);
    if (consumerSeq !== this.#consumerSeq + 1) {
      // A redelivery doesn't show how far the others have got; the consumer's state will.
      this.#jump(consumerSeq, seq);
      this.#isExact = !redelivered;
    } else if (this.#isExact) {
      const received = Math.max(this.#lastEvents.get(link.events) ?? 0, this.#unseenSeq);
      if (link.previous > Math.max(received, this.#preexistingSeq) && !redelivered) {
        this.suspectedLosses.push({ kind: "link", seq: received, link });
      }
    } else if (!redelivered) {
      this.#jump(consumerSeq, seq);
    }
    this.#consumerSeq = consumerSeq;
    this.seq = Math.max(this.seq, seq);
    if (!link.events || this.#lastEvents.size > COLLECTIONS_KEPT) {
      this.#unseenSeq = Math.max(this.#unseenSeq, seq);
      this.#lastEvents.clear();
    } else if (seq > (this.#lastEvents.get(link.events) ?? 0)) {
      this.#lastEvents.set(link.events, seq);
    }
    if (storedNs >= this.#last.storedNs) this.#last = { seq, storedNs };
  }

  /**
   * Note a delivery that is not an event of the worker's collections.
   *
   * @param {Message} message
   */
  skip(message) {
    this.deliver(message, { events: "-", previous: 0 });
  }

  /**
   * @param {ConsumerState} state
   * @param {number} endSeq The stream's end before the state was read.
   * @param {number} eventSeq An event for this consumer that the stream had then.
   */
  observe(state, endSeq, eventSeq = 0, wasInterrupted = false) {
    this.#count(state.consumerSeq, state.undelivered);
    if (wasInterrupted && state.deliveredSeq < this.#last.seq) {
      this.#last = NO_MESSAGE; // the server has moved the consumer back
      this.#isExact = false;
    } else if (wasInterrupted && this.#last.seq) {
      this.suspectedLosses.push({ kind: "tail", ...this.#last });
    }
    if (state.consumerSeq !== this.#consumerSeq || !this.#isExact) {
      this.#jump(state.consumerSeq, state.deliveredSeq);
    }
    if (!state.undelivered) {
      if (eventSeq > this.seq) this.suspectedLosses.push({ kind: "gap", seq: this.seq });
      this.seq = Math.max(this.seq, endSeq, eventSeq);
    }
  }
}
