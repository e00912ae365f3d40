/**
 * `fromNow`, `startSequence` and `ackWaitMs` only apply when the worker's name is first used.
 *
 * @template [Document=Record<string, any>]
 * @typedef {object} WorkOptions
 * @property {AbortSignal} [signal] Makes `work` return once the running handlers have finished.
 * @property {WorkerState} [state] Is kept up to date, for a readiness probe.
 * @property {Operations} [operations] Handle only these, such as `insert`.
 * @property {boolean} [fromNow] Skip the changes that the stream already has.
 * @property {number} [startSequence] Skip the changes before this stream sequence number.
 * @property {boolean} [waitForStream] Wait for a missing stream instead of failing.
 * @property {number} [concurrency] How many calls run at once, for different documents.
 * @property {(change: DeliveredChange<Document>) => unknown} [orderBy] Changes for which it returns
 *   the same key stay in order, too. If it throws, the change fails.
 * @property {number} [window] How many unhandled changes a replica holds of each partition.
 * @property {number} [timeoutMs] After this time, a call has failed, and its signal is aborted.
 * @property {number} [retryDelayMs] The first backoff, by default 1,000. It doubles up to six times.
 * @property {number} [maxAttempts] After so many attempts, `work` throws the handler's error, and
 *   the change stays. The default is unlimited.
 * @property {(change: DeliveredChange<Document>, error: unknown) => unknown} [onGiveUp] Called after
 *   `maxAttempts` or a PermanentError instead. If it returns, the change is skipped.
 * @property {(error: ChangesLostError) => unknown} [onLost] Called when the worker has missed
 *   changes. If it throws, the worker ends.
 * @property {boolean} [acceptUnreadable] Pass `unreadable` changes to the handler, instead of
 *   counting them as failures.
 * @property {number} [ackWaitMs] When a crashed replica's changes come again, by default 30,000.
 * @property {string} [apiPrefix] For another JetStream domain or account, such as `$JS.hub.API`.
 */
/**
 * @typedef {object} BatchOptions
 * @property {number} batchSize The handler gets arrays of up to so many changes.
 * @property {number} [batchWaitMs] How long a change may wait for its batch to fill, by default 100.
 */
/** The arguments of `work`. Throws TypeError or RangeError if they are invalid. */
export class Options {
    /**
     * @param {string | readonly string[]} collection
     * @param {string} name
     * @param {(argument: any, signal?: AbortSignal) => unknown} handler
     * @param {WorkOptions<any> & Partial<BatchOptions>} given
     * @param {unknown[]} surplus The arguments of `work` after the options.
     */
    constructor(collection: string | readonly string[], name: string, handler: (argument: any, signal?: AbortSignal) => unknown, given: WorkOptions<any> & Partial<BatchOptions>, surplus?: unknown[]);
    name: string;
    handler: (argument: any, signal?: AbortSignal) => unknown;
    selection: Selection;
    fromNow: boolean | undefined;
    startSequence: number;
    waitForStream: boolean | undefined;
    concurrency: number;
    orderBy: ((change: DeliveredChange<any>) => unknown) | undefined;
    batchSize: number;
    batchWaitMs: number;
    window: number;
    timeoutMs: number;
    /** Other handlers get one argument, because their second parameter may have a default. */
    passesSignal: boolean;
    retryDelayMs: number;
    maxAttempts: number;
    onGiveUp: ((change: DeliveredChange<any>, error: unknown) => unknown) | undefined;
    onLost: ((error: ChangesLostError) => unknown) | undefined;
    acceptUnreadable: boolean | undefined;
    ackWaitMs: number;
    apiPrefix: string | undefined;
    changesAtOnce: number;
    /** The size of each partition's window. */
    get maxAckPending(): number;
    #private;
}
/**
 * `fromNow`, `startSequence` and `ackWaitMs` only apply when the worker's name is first used.
 */
export type WorkOptions<Document = Record<string, any>> = {
    /**
     * Makes `work` return once the running handlers have finished.
     */
    signal?: AbortSignal | undefined;
    /**
     * Is kept up to date, for a readiness probe.
     */
    state?: WorkerState | undefined;
    /**
     * Handle only these, such as `insert`.
     */
    operations?: Operations | undefined;
    /**
     * Skip the changes that the stream already has.
     */
    fromNow?: boolean | undefined;
    /**
     * Skip the changes before this stream sequence number.
     */
    startSequence?: number | undefined;
    /**
     * Wait for a missing stream instead of failing.
     */
    waitForStream?: boolean | undefined;
    /**
     * How many calls run at once, for different documents.
     */
    concurrency?: number | undefined;
    /**
     * Changes for which it returns
     * the same key stay in order, too. If it throws, the change fails.
     */
    orderBy?: ((change: DeliveredChange<Document>) => unknown) | undefined;
    /**
     * How many unhandled changes a replica holds of each partition.
     */
    window?: number | undefined;
    /**
     * After this time, a call has failed, and its signal is aborted.
     */
    timeoutMs?: number | undefined;
    /**
     * The first backoff, by default 1,000. It doubles up to six times.
     */
    retryDelayMs?: number | undefined;
    /**
     * After so many attempts, `work` throws the handler's error, and
     * the change stays. The default is unlimited.
     */
    maxAttempts?: number | undefined;
    /**
     * Called after
     * `maxAttempts` or a PermanentError instead. If it returns, the change is skipped.
     */
    onGiveUp?: ((change: DeliveredChange<Document>, error: unknown) => unknown) | undefined;
    /**
     * Called when the worker has missed
     * changes. If it throws, the worker ends.
     */
    onLost?: ((error: ChangesLostError) => unknown) | undefined;
    /**
     * Pass `unreadable` changes to the handler, instead of
     * counting them as failures.
     */
    acceptUnreadable?: boolean | undefined;
    /**
     * When a crashed replica's changes come again, by default 30,000.
     */
    ackWaitMs?: number | undefined;
    /**
     * For another JetStream domain or account, such as `$JS.hub.API`.
     */
    apiPrefix?: string | undefined;
};
export type BatchOptions = {
    /**
     * The handler gets arrays of up to so many changes.
     */
    batchSize: number;
    /**
     * How long a change may wait for its batch to fill, by default 100.
     */
    batchWaitMs?: number | undefined;
};
import { Selection } from "./selection.mjs";
import type { DeliveredChange } from "../change.mjs";
import type { ChangesLostError } from "../errors.mjs";
import type { WorkerState } from "./state.mjs";
import type { Operations } from "./selection.mjs";
