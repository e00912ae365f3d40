// Workers, which share changes among the replicas of a service.
//
// This folder is a port of the Python client's worker. docs/dev/worker-design.md has the theory.

import { setImmediate as nextTurn } from "node:timers/promises";
import { warn } from "../errors.mjs";
import { checkStreamName } from "../names.mjs";
import { toFailure } from "./causes.mjs";
import { noteError } from "./inspection.mjs";
import { Options } from "./options.mjs";
import { Replica } from "./replica.mjs";
import { WorkerState } from "./state.mjs";

/** @import { DeliveredChange } from "../change.mjs" */
/** @import { NatsConnection } from "../session.mjs" */
/** @import { BatchOptions, WorkOptions } from "./options.mjs" */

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
/**
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string | readonly string[]} collection
 * @param {string} name
 * @param {(argument: any, signal: any) => unknown} handler
 * @param {WorkOptions<any> & Partial<BatchOptions>} [options]
 */
export async function work(connection, stream, collection, name, handler, options = {}) {
  const state = options?.state ?? new WorkerState();
  state.phase = "starting";
  state.error = undefined;
  try {
    checkStreamName(stream);
    const checked = new Options(collection, name, handler, options, [...arguments].slice(6));
    /** @type {Replica | undefined} */
    let replica;
    do {
      replica = new Replica(connection, stream, checked, state, replica?.group);
      await replica.run(options.signal);
    } while (replica.isRejoining);
    state.phase = "stopped";
  } catch (error) {
    state.phase = "failed";
    state.error = error;
    const failure = toFailure(error);
    noteError(name, failure);
    warn(`the worker ${name} has ended: ${failure.text}`);
    await nextTurn(); // Node prints warnings later, and the error may end the process
    throw error;
  }
}
