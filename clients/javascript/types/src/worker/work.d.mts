/**
 * Run a worker whose handler takes up to `batchSize` changes at a time, in order.
 *
 * @template [Document=Record<string, any>]
 * @overload
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string | readonly string[]} collection
 * @param {string} name
 * @param {(changes: DeliveredChange<Document>[], signal: AbortSignal) => unknown} handler
 * @param {WorkOptions<Document> & BatchOptions} options
 * @returns {Promise<void>}
 */
export function work<Document = Record<string, any>>(connection: NatsConnection, stream: string, collection: string | readonly string[], name: string, handler: (changes: DeliveredChange<Document>[], signal: AbortSignal) => unknown, options: WorkOptions<Document> & BatchOptions): Promise<void>;
/**
 * Run a worker whose handler also gets a signal, which is aborted after `timeoutMs`.
 *
 * @template [Document=Record<string, any>]
 * @overload
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string | readonly string[]} collection
 * @param {string} name
 * @param {(change: DeliveredChange<Document>, signal: AbortSignal) => unknown} handler
 * @param {WorkOptions<Document> & {timeoutMs: number, batchSize?: undefined}} options
 * @returns {Promise<void>}
 */
export function work<Document = Record<string, any>>(connection: NatsConnection, stream: string, collection: string | readonly string[], name: string, handler: (change: DeliveredChange<Document>, signal: AbortSignal) => unknown, options: WorkOptions<Document> & {
    timeoutMs: number;
    batchSize?: undefined;
}): Promise<void>;
/**
 * Call `handler` at least once for each change, on one of the replicas that use `name`.
 *
 * `collection` is a name, a glob or a list of them. Each document's changes are handled in order. A
 * change is acknowledged when the handler's promise resolves, and retried with backoff if it rejects.
 * PermanentError makes an attempt the last one, and RateLimitError pauses the replica without using
 * an attempt. Each call owns its argument, and starts in the asynchronous context of `work`'s caller.
 *
 * Throws ChangesLostError and PermissionDeniedError, and other errors for bad options, a name that is
 * taken, a server that is too old or a missing stream. Waits while NATS is unavailable.
 *
 * @template [Document=Record<string, any>]
 * @overload
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string | readonly string[]} collection
 * @param {string} name
 * @param {(change: DeliveredChange<Document>) => unknown} handler
 * @param {WorkOptions<Document> & {batchSize?: undefined}} [options]
 * @returns {Promise<void>}
 */
export function work<Document = Record<string, any>>(connection: NatsConnection, stream: string, collection: string | readonly string[], name: string, handler: (change: DeliveredChange<Document>) => unknown, options?: (WorkOptions<Document> & {
    batchSize?: undefined;
}) | undefined): Promise<void>;
import type { NatsConnection } from "../session.mjs";
import type { DeliveredChange } from "../change.mjs";
import type { WorkOptions } from "./options.mjs";
import type { BatchOptions } from "./options.mjs";
