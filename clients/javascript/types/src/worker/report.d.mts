export const REPORT_NOTE: "mnc.report";
/** What one replica knows about the calls of all its partitions. */
export class Report {
    /**
     * @param {number} ackWaitMs
     * @param {number} limitMs How long a change may wait for its batch and for its call.
     */
    constructor(ackWaitMs: number, limitMs: number);
    intervalMs: number;
    slowMs: number;
    /**
     * @param {number[]} seqs
     * @param {number} nowMs
     */
    succeed(seqs: number[], nowMs: number): void;
    /**
     * Count the failure of a change that has run alone.
     *
     * @param {number} partition
     * @param {number} seq
     * @param {string} key
     * @param {string} errorType
     * @param {number} nowMs
     */
    fail(partition: number, seq: number, key: string, errorType: string, nowMs: number): void;
    /**
     * Count a failure that is known to be the change's own, as if it had been overtaken.
     *
     * @param {number} partition
     * @param {number} seq
     * @param {number} nowMs
     */
    failPermanently(partition: number, seq: number, nowMs: number): void;
    /**
     * Count a pause for a rate limit.
     *
     * @param {number} untilMs
     * @param {number} nowMs
     */
    limitRate(untilMs: number, nowMs: number): void;
    /**
     * Keep counting the changes that the previous replica has reported.
     *
     * @param {number} partition
     * @param {number[]} failedSeqs
     * @param {string} note
     */
    inherit(partition: number, failedSeqs: number[], note: string): void;
    /**
     * @param {number} partition
     * @param {number} seq
     */
    giveUp(partition: number, seq: number): void;
    /**
     * Report a failed change at once, because it ends the worker.
     *
     * @param {number} seq
     * @param {string} giveUpError The type of what `onGiveUp` has thrown, or "".
     */
    endWith(seq: number, giveUpError: string): void;
    /**
     * Make the next note count the deliveries again, so that it outlasts this replica.
     *
     * @param {number} partition
     */
    renew(partition: number): void;
    /**
     * @param {View} view
     * @param {number} nowMs
     */
    isDue(view: View, nowMs: number): boolean;
    /**
     * Return the note to store. If the write fails, its given-up changes stay uncounted.
     *
     * @param {View} view
     * @param {number} nowMs
     */
    takeNote(view: View, nowMs: number): string;
    #private;
}
/**
 * One partition, as its consumer and this replica see it.
 */
export type View = {
    partition: number;
    note: string;
    serverTime: string;
    deliveries: number;
    ackFloorSeq: number;
    unacknowledged: number;
    pin: string;
    /**
     * The number of the last delivery to this replica.
     */
    ownDelivery: number;
    ownPin: string;
    /**
     * The unacknowledged messages, if this replica
     * has them all.
     */
    held: {
        has(seq: number): boolean;
    } | null;
    /**
     * The first message and the size of the oldest call that
     * has outlasted `slowMs`.
     */
    slow: [number, number] | null;
    /**
     * The operation of the oldest change that no other may pass, or "".
     */
    barrier: string;
};
export type Failure = {
    partition: number;
    dueAtMs: number;
    /**
     * The replica's successes before the change's latest failure;
     * infinite if that was elsewhere.
     */
    successes: number;
    errorType: string;
    isOvertaken: boolean;
};
