// Reads what a handler's error says about its cause. Pure.

import { PermanentError, RateLimitError } from "../errors.mjs";

/** @param {unknown} error */
export const isPermanent = (error) => members(error).some((it) => it instanceof PermanentError);

/**
 * Return the time of a rate limit, 0 if it has no usable time, or null for another error.
 *
 * @param {unknown} error
 */
export function requestedWaitMs(error) {
  const limits = members(error).filter((it) => it instanceof RateLimitError);
  return limits.length ? limits.reduce((most, it) => Math.max(most, waitMs(it)), 0) : null;
}

/**
 * A handler that sends several requests at once may throw their errors as an AggregateError.
 *
 * @param {unknown} error
 * @returns {unknown[]}
 */
const members = (error) =>
  error instanceof AggregateError && Array.isArray(error.errors)
    ? error.errors.flatMap(members)
    : [error];

/** @param {RateLimitError} limit */
const waitMs = ({ retryAfterMs }) =>
  typeof retryAfterMs === "number" && retryAfterMs > 0 ? retryAfterMs : 0;
