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
    /**
     * @param {Replica} replica
     * @param {number} number
     * @param {Window} window
     * @param {() => void} wake
     */
    constructor(replica: Replica, number: number, window: Window, wake: () => void);
    health: Health;
    /** @type {Set<Call>} */
    running: Set<Call>;
    endedAtMs: number;
    restsUntilMs: number;
    /** @param {Entry[]} batch */
    start(batch: Entry[]): void;
    /** Say whether a failure awaits the next `observe`. */
    needsStandbys(): boolean;
    /**
     * Decide on the failures, and drop failing changes that the consumer no longer has.
     *
     * @param {ConsumerState} state
     */
    observe({ waitingPulls, acknowledgedSeq }: ConsumerState): void;
    /**
     * Examine a window that has just become complete.
     *
     * @param {ConsumerState} state
     */
    findSuspects(state: ConsumerState): void;
    /** Say whether draining the window would take more than a moment. */
    isSlow(): boolean;
    warnIfSlow(): void;
    #private;
}
/**
 * One attempt at a change or a batch.
 */
export type Call = {
    batch: Entry[];
    beganAtMs: number;
    /**
     * Whether it waits for other partitions, and therefore takes up none
     * of the concurrency.
     */
    isAtBarrier: boolean;
    isReported?: boolean | undefined;
};
export type Failure = Thrown & {
    entry: Entry;
    history: Failures;
    beganAtMs: number;
    endedAtMs: number;
};
import { Health } from "./health.mjs";
import type { Entry } from "./window.mjs";
import type { ConsumerState } from "./consumer.mjs";
import type { Replica } from "./replica.mjs";
import type { Window } from "./window.mjs";
import type { Thrown } from "./calls.mjs";
import type { Failures } from "./health.mjs";
