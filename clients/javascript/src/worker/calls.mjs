// Calls the user's functions.

import { after } from "./waiting.mjs";

/** @import { Options } from "./options.mjs" */

/** @typedef {{error: unknown}} Thrown A box, because a function may throw `undefined`. */

/**
 * Return what a function throws, or null.
 *
 * @param {() => unknown} action
 * @returns {Promise<Thrown | null>}
 */
export async function thrownBy(action) {
  try {
    await action();
    return null;
  } catch (error) {
    return { error };
  }
}

/**
 * Return what the handler throws, or a TimeoutError. A handler that ignores its signal continues.
 *
 * @param {Options} options
 * @param {unknown} argument
 * @returns {Promise<Thrown | null>}
 */
export function callHandler({ handler, passesSignal, timeoutMs }, argument) {
  if (!passesSignal) return thrownBy(() => handler(argument));
  const deadline = new AbortController();
  return new Promise((finish) => {
    const timer = after(timeoutMs || Infinity, () => {
      const problem = `the handler has exceeded its timeout of ${timeoutMs / 1000} s`;
      deadline.abort(new DOMException(problem, "TimeoutError"));
      finish({ error: deadline.signal.reason });
    });
    thrownBy(() => handler(argument, deadline.signal)).then((thrown) => {
      clearTimeout(timer);
      finish(thrown);
    });
  });
}
