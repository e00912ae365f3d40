/** @import { Link, Message } from "../delivery.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
export const PROGRESS_NOTE: "mnc.progress";
/** The consumer has delivered all its messages up to `seq`, except for `suspectedLosses`. */
export class Progress {
    /**
     * @param {ConsumerState} state
     * @param {ConsumerState[]} partitions
     * @param {number} preexistingSeq
     */
    constructor(state: ConsumerState, partitions: ConsumerState[], preexistingSeq: number);
    seq: number;
    /** @type {SuspectedLoss[]} */
    suspectedLosses: SuspectedLoss[];
    backlog: number;
    /** When the latest message that was delivered here was stored; 0 if there is none. */
    get lastStoredNs(): bigint;
    /**
     * Return the note for the next replica, which finds unchecked suspected losses again.
     *
     * @param {number} unhandledSeq The oldest message that was delivered but not handled, or 0.
     */
    toNote(unhandledSeq: number): string;
    /** @param {SuspectedLoss} checked */
    dismiss(checked: SuspectedLoss): void;
    /**
     * Note a delivery. Pass its link only if the consumer gets the whole collection.
     *
     * @param {Message} message
     * @param {Link} link
     */
    deliver({ seq, info, redelivered, timestampNanos: storedNs }: Message, link: Link): void;
    /**
     * Note a delivery that is not an event of the worker's collections.
     *
     * @param {Message} message
     */
    skip(message: Message): void;
    /**
     * @param {ConsumerState} state
     * @param {number} endSeq The stream's end before the state was read.
     * @param {number} eventSeq An event for this consumer that the stream had then.
     */
    observe(state: ConsumerState, endSeq: number, eventSeq?: number, wasInterrupted?: boolean): void;
    #private;
}
/**
 * A reason to suspect that events after `seq` were never delivered.
 *
 * - `gap`: this replica saw no deliveries for a range of sequence numbers.
 * - `backlog`: the backlog has shrunk by more than was delivered.
 * - `link`: `link` refers to a missing event.
 * - `tail`: a server may have lost the stream's end, including the message stored at `storedNs`.
 */
export type SuspectedLoss = {
    seq: number;
} & ({
    kind: "gap" | "backlog";
} | {
    kind: "link";
    link: Link;
} | {
    kind: "tail";
    storedNs: bigint;
});
import type { Message } from "../delivery.mjs";
import type { Link } from "../delivery.mjs";
import type { ConsumerState } from "./consumer.mjs";
