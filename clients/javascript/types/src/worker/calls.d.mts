/** @import { Options } from "./options.mjs" */
/** @typedef {{error: unknown}} Thrown A box, because a function may throw `undefined`. */
/**
 * Return what a function throws, or null.
 *
 * @param {() => unknown} action
 * @returns {Promise<Thrown | null>}
 */
export function thrownBy(action: () => unknown): Promise<Thrown | null>;
/**
 * Return what the handler throws, or a TimeoutError. A handler that ignores its signal continues.
 *
 * @param {Options} options
 * @param {unknown} argument
 * @returns {Promise<Thrown | null>}
 */
export function callHandler({ handler, passesSignal, timeoutMs }: Options, argument: unknown): Promise<Thrown | null>;
/**
 * A box, because a function may throw `undefined`.
 */
export type Thrown = {
    error: unknown;
};
import type { Options } from "./options.mjs";
