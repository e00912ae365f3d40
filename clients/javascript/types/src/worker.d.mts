/**
 * `fromNow`, `startSequence` and `ackWaitMs` only apply when the worker's name is first used.
 *
 * @template [Document=Record<string, unknown>]
 * @typedef {object} WorkOptions
 * @property {AbortSignal} [signal] Makes `work` return once the running handlers have finished.
 * @property {boolean} [fromNow] Skip the changes that the stream already has.
 * @property {number} [startSequence] Skip the changes before this stream sequence number.
 * @property {number} [retryDelayMs] The first backoff, by default 1,000. It doubles up to six times.
 * @property {number} [maxAttempts] After so many attempts, `work` throws the handler's error, and
 *   the change stays. The default is unlimited.
 * @property {(change: Change<Document>, error: unknown) => unknown} [onGiveUp] Called after
 *   `maxAttempts` instead. If it returns, the change is skipped.
 * @property {boolean} [acceptUnreadable] Pass `unreadable` changes to the handler, instead of
 *   counting them as failures.
 * @property {number} [ackWaitMs] When a crashed replica's change comes again, by default 30,000.
 * @property {string} [apiPrefix] For another JetStream domain or account, such as `$JS.hub.API`.
 */
/**
 * Call `handler` at least once for each change, on one of the replicas that use `name`.
 *
 * A document's changes are handled in order, and partitions in parallel. A change is acknowledged
 * when the handler's promise resolves, and retried with backoff if it rejects.
 *
 * Throws ChangesLostError and PermissionDeniedError, and other errors for a name that is taken or a
 * missing stream. Waits while NATS is unavailable.
 *
 * @template [Document=Record<string, unknown>]
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string} collection
 * @param {string} name
 * @param {(change: Change<Document>) => unknown} handler
 * @param {WorkOptions<Document>} [options]
 * @returns {Promise<void>}
 */
export function work<Document = Record<string, unknown>>(connection: NatsConnection, stream: string, collection: string, name: string, handler: (change: Change<Document>) => unknown, options?: WorkOptions<Document>): Promise<void>;
/**
 * `fromNow`, `startSequence` and `ackWaitMs` only apply when the worker's name is first used.
 */
export type WorkOptions<Document = Record<string, unknown>> = {
    /**
     * Makes `work` return once the running handlers have finished.
     */
    signal?: AbortSignal | undefined;
    /**
     * Skip the changes that the stream already has.
     */
    fromNow?: boolean | undefined;
    /**
     * Skip the changes before this stream sequence number.
     */
    startSequence?: number | undefined;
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
     * `maxAttempts` instead. If it returns, the change is skipped.
     */
    onGiveUp?: ((change: Change<Document>, error: unknown) => unknown) | undefined;
    /**
     * Pass `unreadable` changes to the handler, instead of
     * counting them as failures.
     */
    acceptUnreadable?: boolean | undefined;
    /**
     * When a crashed replica's change comes again, by default 30,000.
     */
    ackWaitMs?: number | undefined;
    /**
     * For another JetStream domain or account, such as `$JS.hub.API`.
     */
    apiPrefix?: string | undefined;
};
import type { NatsConnection } from "./session.mjs";
import type { Change } from "./change.mjs";
