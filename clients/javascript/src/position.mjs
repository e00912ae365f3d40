// A follower's position, and the text form in which applications store it.

import { isTransient, toMs } from "./delivery.mjs";

/** @import { JsMsg } from "@nats-io/jetstream" */

/**
 * How far a consumer has read. All three clients use the same text form. Times are the server's.
 *
 * @typedef {object} Position
 * @property {number} seq Every matching message up to this sequence number was delivered.
 * @property {number} createdS When the stream was created.
 * @property {number} storedMs No message after `seq` is older.
 * @property {number | null} anchor The last delivered event: 0 if there was none, null if unknown.
 * @property {bigint} anchorNs The anchor's timestamp, which identifies it if numbers are reused; 0
 *   once the anchor is known to have been removed.
 * @property {number} preexistingSeq The stream's end when the consumer started without a position.
 *   Messages up to here may have been removed before that start, which is not a loss.
 */

/**
 * @param {number} seq
 * @param {number} createdS
 * @param {number} storedMs
 * @param {number} preexistingSeq
 * @returns {Position}
 */
export function startAt(seq, createdS, storedMs, preexistingSeq) {
  return { seq, createdS, storedMs, anchor: 0, anchorNs: 0n, preexistingSeq };
}

/**
 * @param {string} text
 * @returns {Position}
 */
export function parsePosition(text) {
  // An old position has a seventh number, which repeats the third.
  if (!/^\d+@\d+(@\d+((@\d+){3,4})?)?$/.test(text)) {
    throw new TypeError(`${JSON.stringify(text)} is not a position that this client has returned`);
  }
  const [seq, created, stored = created, anchor, anchorNs = "0", preexisting = seq] = text.split("@");
  return {
    seq: Number(seq),
    createdS: Number(created),
    storedMs: Number(stored) * 1000,
    anchor: anchor === undefined ? null : Number(anchor),
    anchorNs: BigInt(anchorNs),
    // The consumer that knew how many messages were left below preexistingSeq is gone.
    preexistingSeq: Number(anchor) > 0 && Number(seq) < Number(preexisting) ? 0 : Number(preexisting),
  };
}

/** @param {Position} position */
export function formatPosition({ seq, createdS, storedMs, anchor, anchorNs, preexistingSeq }) {
  const storedS = Math.floor(storedMs / 1000);
  const rest = anchor === null ? [] : [anchor, anchorNs, preexistingSeq];
  return [seq, createdS, storedS, ...rest].join("@");
}

/**
 * Return the position after a message.
 *
 * @param {Position} position
 * @param {JsMsg} message
 * @returns {Position}
 */
export function advance(position, message) {
  const { seq, timestampNanos } = message;
  const anchor = isTransient(message) ? {} : { anchor: seq, anchorNs: timestampNanos };
  return { ...position, seq, storedMs: toMs(timestampNanos), ...anchor };
}

/**
 * Say whether nothing was missed if the collection's last event is `eventSeq`.
 *
 * @param {Position} position
 * @param {number} eventSeq
 */
export function accountsFor({ seq, anchor, preexistingSeq }, eventSeq) {
  const isBeforeStart =
    (anchor ?? 0) <= eventSeq && eventSeq <= preexistingSeq && (!anchor || preexistingSeq <= seq);
  return eventSeq === anchor || isBeforeStart;
}
