/** @import { Entry, Role } from "./entry.mjs" */
/** @import { Window } from "./window.mjs" */
/** Longer than a pin lasts, so that another replica gets it. */
export const MIN_REST_MS: 4000;
/** What one replica concludes from the calls of all its partitions. */
export class Policy {
    /**
     * @param {number} retryDelayMs
     * @param {number} maxAttempts 0 is unlimited.
     */
    constructor(retryDelayMs: number, maxAttempts: number);
    /** How many calls may run at once for changes that have failed. */
    maxRepeats: number;
    /** How many retries go before new changes: one more for each that succeeds in a row. */
    retriesAhead: number;
    /** No call may start before this time, because of a rate limit. */
    limitedUntilMs: number;
    /** @param {number} failures */
    backoffMs(failures: number): number;
    /**
     * @param {Call} call
     * @param {Window[]} windows
     */
    succeed({ batch, role }: Call, windows: Window[]): void;
    /**
     * Count a failure. For a single change, ask `mayBeBroken` and `givesUp` next.
     *
     * @param {Call} call
     * @param {number} nowMs
     */
    fail({ window, batch, beganAtMs, role }: Call, nowMs: number): void;
    /**
     * Say whether to leave the changes to a waiting replica, after `entry` has failed.
     *
     * @param {Entry} entry
     * @param {number} nowMs
     */
    mayBeBroken(entry: Entry, nowMs: number): boolean;
    /**
     * Return how long to leave the changes to the others: as long as nothing has succeeded.
     *
     * @param {number} nowMs
     */
    restMs(nowMs: number): number;
    /**
     * Say whether a change that has just failed has had its last attempt.
     *
     * @param {Entry} entry
     * @param {{isLeaving: boolean}} replica
     */
    givesUp(entry: Entry, { isLeaving }: {
        isLeaving: boolean;
    }): boolean;
    /**
     * Pause all calls.
     *
     * @param {Call} call
     * @param {number} waitMs 0 if the handler doesn't know for how long.
     * @param {number} nowMs
     */
    limitRate({ beganAtMs }: Call, waitMs: number, nowMs: number): void;
    /**
     * Halve a batch. A single change is to be given up next.
     *
     * @param {Call} call
     * @param {number} nowMs
     */
    failPermanently({ window, batch }: Call, nowMs: number): void;
    /** With `maxAttempts: 1`, there is no retry for which a pause could save a change. */
    get isPacing(): boolean;
    /**
     * Return when a failed change may be repeated.
     *
     * The pause grows to the change's own backoff, so an outage uses up attempts about as quickly as
     * in a serial worker, and the change with the fewest failures is due first.
     *
     * @param {Entry} entry
     */
    dueAtMs({ retryAtMs, failures }: Entry): number;
    /**
     * Choose among the failed changes that order allows, which come oldest first.
     *
     * @param {Entry[]} failed
     * @param {number} nowMs
     */
    nextRepeat(failed: Entry[], nowMs: number): Entry;
    #private;
}
/**
 * One attempt at a change or a batch.
 */
export type Call = {
    window: Window;
    batch: Entry[];
    beganAtMs: number;
    /**
     * The role that its first change had at the start.
     */
    role: Role;
    /**
     * Whether it waits for other partitions, and therefore takes up none
     * of the concurrency.
     */
    isAtBarrier: boolean;
};
import type { Window } from "./window.mjs";
import type { Entry } from "./entry.mjs";
import type { Role } from "./entry.mjs";
