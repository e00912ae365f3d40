/**
 * Announce an error of a worker's handler, or the error that has ended the worker.
 *
 * @param {string} name
 * @param {import("./causes.mjs").Failure} failure
 */
export function noteError(name: string, failure: import("./causes.mjs").Failure): void;
