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
export function startAt(seq: number, createdS: number, storedMs: number, preexistingSeq: number): Position;
/**
 * @param {string} text
 * @returns {Position}
 */
export function parsePosition(text: string): Position;
/** @param {Position} position */
export function formatPosition({ seq, createdS, storedMs, anchor, anchorNs, preexistingSeq }: Position): string;
/**
 * Return the position after a message.
 *
 * @param {Position} position
 * @param {JsMsg} message
 * @returns {Position}
 */
export function advance(position: Position, message: JsMsg): Position;
/**
 * Say whether nothing was missed if the collection's last event is `eventSeq`.
 *
 * @param {Position} position
 * @param {number} eventSeq
 */
export function accountsFor({ seq, anchor, preexistingSeq }: Position, eventSeq: number): boolean;
/**
 * How far a consumer has read. All three clients use the same text form. Times are the server's.
 */
export type Position = {
    /**
     * Every matching message up to this sequence number was delivered.
     */
    seq: number;
    /**
     * When the stream was created.
     */
    createdS: number;
    /**
     * No message after `seq` is older.
     */
    storedMs: number;
    /**
     * The last delivered event: 0 if there was none, null if unknown.
     */
    anchor: number | null;
    /**
     * The anchor's timestamp, which identifies it if numbers are reused; 0
     * once the anchor is known to have been removed.
     */
    anchorNs: bigint;
    /**
     * The stream's end when the consumer started without a position.
     * Messages up to here may have been removed before that start, which is not a loss.
     */
    preexistingSeq: number;
};
import type { JsMsg } from "@nats-io/jetstream";
