// Tells the test kit what it can't learn from NATS about the workers in its own process.
//
// A worker's report in NATS has only the types of errors, because a message may quote data. A
// diagnostics channel reaches the kit from every copy of this module: imported, required or bundled.

import { channel } from "node:diagnostics_channel";

/** test-kit.cjs subscribes to this name. */
const errors = channel("mnc-client:worker-error");

/**
 * Announce an error of a worker's handler, or the error that has ended the worker.
 *
 * @param {string} name
 * @param {import("./causes.mjs").Failure} failure
 */
export function noteError(name, failure) {
  errors.publish({ name, summary: failure.summary });
}
