// Orders an event of the whole collection, such as a drop, with all partitions.
//
// The event reaches every partition's consumer. Partition 0 handles it once the others have finished
// their earlier changes, and they acknowledge their copies only after that. The others don't wait at
// a snapshot's end, which later changes may pass.
//
// The partitions see each other's ack floors. A failing change keeps the floor from reaching a
// snapshot's begin, so its partition leaves a note instead: partition 0 when it has acknowledged the
// begin, and any other when it is ready for it.

import { setTimeout as sleep } from "node:timers/promises";
import { firstAfter } from "./group.mjs";

/** @import { Api } from "../session.mjs" */
/** @import { Entry } from "./entry.mjs" */
/** @import { Group } from "./group.mjs" */
/** @import { Window } from "./window.mjs" */

export const BOUNDARY_NOTE = "mnc.boundary";

/**
 * Say whether the ack floor can't show the other partitions that this one is at `entry`.
 *
 * @param {Window} window
 * @param {Entry} entry
 */
export const needsNote = (window, { isShared, boundary, seq }) =>
  isShared && boundary === "snapshotBegin" && window.list().some((it) => it.seq < seq);

/**
 * Wait for this partition's turn at an event. Returns null if the window loses the event.
 *
 * @param {Api} api
 * @param {Group} group
 * @param {number} number
 * @param {Window} window
 * @param {Entry} entry
 * @returns {Promise<"handle" | "acknowledge" | null>}
 */
export async function passBarrier(api, group, number, window, entry) {
  const isHeld = () => window.holds(entry) && window.mode === "complete";
  const [{ seq }, isEnd] = [entry, entry.boundary === "snapshotEnd"];
  if (number && isEnd) return "acknowledge";
  let pauseMs = 20;
  for (const other of number ? [0] : [...group.consumers.keys()].slice(1)) {
    let busyAtSeq = -1;
    for (;;) {
      const state = await group.consumers[other].read(api);
      if (state.acknowledgedSeq >= seq || (state.deliveredSeq > seq && !state.isPinned)) break;
      const note = state.metadata[BOUNDARY_NOTE];
      if (note === entry.stamp) break;
      if (other && state.deliveredSeq >= seq) {
        if (state.unacknowledged === 1) break;
        // The consumer doesn't say which messages are unacknowledged, only where they begin.
        if (state.acknowledgedSeq !== busyAtSeq) {
          busyAtSeq = state.acknowledgedSeq;
          const oldest = await firstAfter(api, group.filters(other)[0], busyAtSeq);
          if (!oldest || oldest.seq > seq) break;
        }
      }
      if (!isHeld()) return null;
      const isSuperseded = isEnd && window.laterBegins(entry).some((it) => it.stamp === note);
      if (isSuperseded) return "acknowledge";
      pauseMs = Math.min(2 * pauseMs, 1000);
      await sleep(pauseMs, null, { signal: api.signal });
    }
  }
  if (!isHeld()) return null;
  return number ? "acknowledge" : "handle";
}
