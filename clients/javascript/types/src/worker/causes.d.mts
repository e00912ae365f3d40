/**
 * Return the time of a rate limit, 0 if it has no usable time, or null for another error.
 *
 * @param {unknown} error
 */
export function requestedWaitMs(error: unknown): number | null;
export function isPermanent(error: unknown): boolean;
