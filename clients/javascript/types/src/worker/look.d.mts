/** @import { StreamState } from "../delivery.mjs" */
/** A stream's creation time, and the server's time at which that stream still existed. */
export class Look {
    /** @param {StreamState} stream */
    constructor({ createdS, nowMs }: StreamState);
    createdS: number;
    atMs: number;
    /**
     * Add the times of the stream's deliveries, or of its consumers' answers.
     *
     * @param {number[]} timesMs
     */
    extend(...timesMs: number[]): void;
    /**
     * @param {StreamState} stream
     * @returns {"same" | "new" | "copy"}
     */
    compare({ createdS, firstMs }: StreamState): "same" | "new" | "copy";
}
import type { StreamState } from "../delivery.mjs";
