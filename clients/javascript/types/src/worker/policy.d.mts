/** @import { Entry } from "./entry.mjs" */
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
    /** After an outage, each success allows one more concurrent call. */
    maxCalls: number;
    /** @param {number} failures */
    backoffMs(failures: number): number;
    /**
     * Close the breaker.
     *
     * @param {Call} call
     * @param {Window[]} windows
     * @param {number} running The number of the replica's calls, including this one.
     */
    succeed({ batch }: Call, windows: Window[], running: number): void;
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
    get isOpen(): boolean;
    /**
     * Stay cautious if another replica's changes have failed: its outage may continue.
     *
     * @param {Window} window
     * @param {number} nowMs
     */
    takeOver(window: Window, nowMs: number): void;
    /**
     * Return the change that an open breaker lets through next, and from when on. The time is
     * infinite if a running call has to end first.
     *
     * @param {Entry[]} heads The changes that order allows, the oldest first.
     * @param {Call[]} running
     * @param {number} nowMs
     * @returns {[entry: Entry, atMs: number]}
     */
    nextTrial([oldest, ...others]: Entry[], running: Call[], nowMs: number): [entry: Entry, atMs: number];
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
     * Calls are `regular` while the circuit breaker is
     * closed.
     */
    role: "regular" | "oldest" | "probe";
    /**
     * Whether it waits for other partitions, and therefore takes up none
     * of the concurrency.
     */
    isAtBarrier: boolean;
};
import type { Window } from "./window.mjs";
import type { Entry } from "./entry.mjs";
