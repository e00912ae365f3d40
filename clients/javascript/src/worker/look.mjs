// Tells a recreated stream from a copy of the former one, such as a promoted mirror. Pure.
//
// Both have another creation time and may lack the worker's consumers. But a copy's messages keep
// their times, and the worker may have handled them. So a stream is only *new* if its first message
// was stored after the replica's last look at the former one.

/** @import { StreamState } from "../delivery.mjs" */

/** A stream's creation time, and the server's time at which that stream still existed. */
export class Look {
  /** @param {StreamState} stream */
  constructor({ createdS, nowMs }) {
    this.createdS = createdS;
    this.atMs = nowMs;
  }

  /**
   * Add the times of the stream's deliveries, or of its consumers' answers.
   *
   * @param {number[]} timesMs
   */
  extend(...timesMs) {
    this.atMs = Math.max(this.atMs, ...timesMs);
  }

  /**
   * @param {StreamState} stream
   * @returns {"same" | "new" | "copy"}
   */
  compare({ createdS, firstMs }) {
    if (createdS === this.createdS) return "same";
    return firstMs > this.atMs ? "new" : "copy";
  }
}
