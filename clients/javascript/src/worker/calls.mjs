// Calls the user's functions: the handler, `orderBy`, `onGiveUp` and `onLost`. They have one contract:
//
//  1. A call starts in the asynchronous context of `work`'s caller.
//  2. A call owns its changes. So no edit reaches another call or the worker.
//  3. A call fails if it throws anything, returns a generator or exceeds its timeout.
//  4. An error's getters are the user's code too, so the worker only reads the resulting Failure.

import { AsyncResource } from "node:async_hooks";
import { toFailure } from "./causes.mjs";
import { after, now } from "./waiting.mjs";

/** @import { DeliveredChange } from "../change.mjs" */
/** @import { ChangesLostError } from "../errors.mjs" */
/** @import { Failure } from "./causes.mjs" */
/** @import { Options } from "./options.mjs" */

/** The user's functions. Create the object while `work`'s caller is running. */
export class Calls {
  #caller = new AsyncResource("MncWorker");
  #options;

  /** @param {Options} options */
  constructor(options) {
    this.#options = options;
  }

  /**
   * Return null after a success. A handler that ignores its signal continues after its timeout.
   *
   * @param {DeliveredChange[]} changes
   */
  handler(changes) {
    const { handler, batchSize, passesSignal, timeoutMs } = this.#options;
    const argument = batchSize ? changes : changes[0];
    return this.#inCallersContext(() =>
      passesSignal
        ? failureWithin(timeoutMs || Infinity, (signal) => handler(argument, signal))
        : failureOf("the handler", () => handler(argument)),
    );
  }

  /**
   * Return the order key as text, which is empty if there is none.
   *
   * @param {DeliveredChange} change
   * @returns {string | Failure}
   */
  orderBy(change) {
    const { orderBy } = this.#options;
    try {
      return this.#inCallersContext(() => toOrderKey(orderBy?.(change) ?? ""));
    } catch (error) {
      return toFailure(error);
    }
  }

  /**
   * @param {DeliveredChange} change
   * @param {unknown} error
   */
  onGiveUp(change, error) {
    const { onGiveUp } = this.#options;
    return this.#inCallersContext(() => failureOf("`onGiveUp`", () => onGiveUp?.(change, error)));
  }

  /** @param {ChangesLostError} loss */
  onLost(loss) {
    const { onLost } = this.#options;
    return this.#inCallersContext(() => failureOf("`onLost`", () => onLost?.(loss)));
  }

  /**
   * Each call has a resource of its own, because before Node 24, `enterWith` changes the current one.
   *
   * @template T
   * @param {() => T} action
   */
  #inCallersContext(action) {
    const own = this.#caller.runInAsyncScope(() => new AsyncResource("MncCall"));
    return own.runInAsyncScope(action);
  }
}

/**
 * @param {string} name
 * @param {() => unknown} action
 * @returns {Promise<Failure | null>}
 */
async function failureOf(name, action) {
  try {
    rejectGenerator(name, await action());
    return null;
  } catch (error) {
    return toFailure(error);
  }
}

/**
 * A timeout is an ordinary failure, because a handler may mistake its cancellation for the cause.
 *
 * @param {number} timeoutMs
 * @param {(signal: AbortSignal) => unknown} handler
 * @returns {Promise<Failure | null>}
 */
function failureWithin(timeoutMs, handler) {
  const [deadline, dueAtMs] = [new AbortController(), now() + timeoutMs];
  return new Promise((finish) => {
    const timeOut = () => {
      const problem = `the handler has exceeded its timeout of ${timeoutMs / 1000} s`;
      deadline.abort(new DOMException(problem, "TimeoutError"));
      finish(toFailure(deadline.signal.reason));
    };
    const timer = after(timeoutMs, timeOut);
    failureOf("the handler", () => handler(deadline.signal)).then((failure) => {
      clearTimeout(timer);
      if (now() < dueAtMs) finish(failure);
      else timeOut(); // a handler that blocks keeps the timer from firing
    });
  });
}

/**
 * Look at the methods, because a compiler may have replaced the generator with a plain object.
 *
 * @param {string} name
 * @param {any} result
 */
function rejectGenerator(name, result) {
  const has = (/** @type {string} */ method) =>
    method in result && typeof result[method] === "function";
  if (result && typeof result === "object" && has("throw") && has("next")) {
    throw new TypeError(`${name} has returned a generator, whose code never runs: remove the \`*\``);
  }
}

/** @param {any} key */
function toOrderKey(key) {
  rejectGenerator("`orderBy`", key);
  // All promises are the same key, which keeps every order. But a rejection would end the process.
  if (key instanceof Promise) key.catch(() => {});
  const value = key.toJSON?.() ?? key; // an ObjectId equals its text
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}
