/** @import { Entry } from "./entry.mjs" */
/** @import { Call, Policy } from "./policy.mjs" */
/** @import { Window } from "./window.mjs" */
/**
 * Each batch must be started before the next is chosen.
 *
 * @typedef {Generator<{window: Window, batch: Entry[]}>} Batches
 */
/** The running calls of all partitions. */
export class Scheduler {
    /**
     * @param {Policy} policy
     * @param {number} concurrency
     * @param {number} batchWaitMs
     * @param {number} ackWaitMs
     */
    constructor(policy: Policy, concurrency: number, batchWaitMs: number, ackWaitMs: number);
    /** @type {Set<Call>} */
    running: Set<Call>;
    /** When a call that `start` has held back is due. */
    wakeAtMs: number;
    /**
     * Return as many new calls as the order and the policy allow.
     *
     * @param {Window[]} windows
     * @param {number} nowMs
     * @returns {Call[]}
     */
    start(windows: Window[], nowMs: number): Call[];
    /** @param {Call} call */
    end(call: Call): void;
    #private;
}
/**
 * Each batch must be started before the next is chosen.
 */
export type Batches = Generator<{
    window: Window;
    batch: Entry[];
}>;
import type { Call } from "./policy.mjs";
import type { Window } from "./window.mjs";
import type { Policy } from "./policy.mjs";
import type { Entry } from "./entry.mjs";
