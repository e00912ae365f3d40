// Orders an event of the whole collection, such as a drop, with all partitions.
//
// The event reaches every partition's consumer. Partition 0 handles it once the others have finished
// their earlier changes, and they acknowledge their copies only after that.

import { setTimeout as sleep } from "node:timers/promises";
import { firstAfter } from "./group.mjs";

/** @import { Api } from "../session.mjs" */
/** @import { Group } from "./group.mjs" */

/**
 * Wait until it is this partition's turn at the event `seq`. Returns false unless `isHeld`.
 *
 * @param {Api} api
 * @param {Group} group
 * @param {number} number
 * @param {number} seq
 * @param {() => boolean} isHeld
 */
export async function passBarrier(api, group, number, seq, isHeld) {
  let pauseMs = 20;
  for (const other of number ? [0] : [...group.consumers.keys()].slice(1)) {
    let busyAtSeq = -1;
    for (;;) {
      const state = await group.consumers[other].read(api);
      if (state.acknowledgedSeq >= seq || (state.deliveredSeq > seq && !state.isPinned)) break;
      if (other && state.deliveredSeq >= seq) {
        if (state.unacknowledged === 1) break;
        // The consumer doesn't say which messages are unacknowledged, only where they begin.
        if (state.acknowledgedSeq !== busyAtSeq) {
          busyAtSeq = state.acknowledgedSeq;
          const oldest = await firstAfter(api, group.filters(other)[0], busyAtSeq);
          if (!oldest || oldest.seq > seq) break;
        }
      }
      if (!isHeld()) return false;
      pauseMs = Math.min(2 * pauseMs, 1000);
      await sleep(pauseMs, null, { signal: api.signal });
    }
  }
  return isHeld();
}
