// Carries each change's attempts from one replica to the next, in the consumer's metadata. Pure.
//
// JetStream only counts deliveries, which a deploy raises just as a crash does. So a replica that
// returns messages leaves a note, such as `7-950:2 12=3+4`: two deliveries of the messages 7 to 950
// have ended in a handover, and message 12 has failed three times and has four seconds of backoff
// left. The counts only grow, so the highest applies. A delivery that the note doesn't explain has
// ended in a crash.
//
// A change that kills the process shares its crashes with the whole window. So a *suspect* runs
// alone, while a second note names it. A replica that finds that note knows the *culprit*.

import { inStreamOrder } from "./entry.mjs";
import { PROGRESS_NOTE } from "./progress.mjs";

/** @import { Entry } from "./entry.mjs" */
/** @import { Window } from "./window.mjs" */

/** @typedef {Record<string, string>} Metadata */

export const HANDOVER_NOTE = "mnc.handover";
export const SUSPECT_NOTE = "mnc.suspect";
const [MAX_RANGES, MAX_FAILURES] = [50, 1000];

/** @param {Metadata} metadata */
function parse(metadata) {
  const text = metadata[HANDOVER_NOTE] ?? "";
  const find = (/** @type {RegExp} */ pattern) =>
    Array.from(text.matchAll(pattern), (match) => match.slice(1).map(Number));
  return {
    ranges: find(/(\d+)-(\d+):(\d+)/g).map(([first, last, count]) => ({ first, last, count })),
    failures: new Map(
      find(/(\d+)=(\d+)\+?(\d*)/g).map(([seq, times, waitS]) => [seq, { times, waitS }]),
    ),
  };
}

/**
 * Give the entries of a window that is being collected their earlier attempts.
 *
 * @param {Window} window
 * @param {Metadata} metadata
 */
export function inherit(window, metadata) {
  const { ranges, failures } = parse(metadata);
  for (const [seq, entry] of window.entries) {
    if (!entry.earlierDeliveries) continue;
    const matching = ranges.filter((it) => it.first <= seq && seq <= it.last);
    const handovers = Math.max(0, ...matching.map((it) => it.count));
    const unexplained = Math.max(entry.earlierDeliveries - handovers, 0);
    // Without a window, each failure is a redelivery, and leaves no note.
    entry.crashes = window.isPinned ? unexplained : 0;
    const { times = 0, waitS = 0 } = failures.get(seq) ?? {};
    entry.failures = times + unexplained - entry.crashes;
    entry.splitSize = entry.failures ? 1 : 0;
    entry.retryAtMs = waitS && window.isPinned ? entry.receivedAtMs + 1000 * waitS : 0;
    if (entry.failures) window.noteFailure(entry);
  }
}

/**
 * Return the note for returning these entries, with what still applies of the previous one.
 *
 * @param {Entry[]} entries
 * @param {Metadata} metadata
 * @param {number} acknowledgedSeq
 * @param {number} nowMs Infinite at a shutdown: that ends every backoff, because a deploy may bring
 *   the fix.
 */
export function toNote(entries, metadata, acknowledgedSeq, nowMs) {
  const { ranges: earlier, failures } = parse(metadata);
  /** @type {typeof earlier} */
  const ranges = [];
  for (const entry of inStreamOrder(entries)) {
    const { seq } = entry;
    const count = Math.max(entry.deliveries - entry.crashes, 0);
    const range = ranges.at(-1);
    if (range?.count === count) range.last = seq;
    else ranges.push({ first: seq, last: seq, count });
    if (entry.failures >= (failures.get(seq)?.times ?? 1)) {
      const waitS = Math.ceil(Math.max(entry.retryAtMs - nowMs, 0) / 1000);
      failures.set(seq, { times: entry.failures, waitS });
    }
  }
  const spans = [...ranges, ...earlier]
    .filter((it) => it.last > acknowledgedSeq)
    .map(({ first, last, count }) => `${first}-${last}:${count}`);
  const counts = [...failures]
    .filter(([seq]) => seq > acknowledgedSeq)
    .sort(([a], [b]) => a - b)
    .map(([seq, { times, waitS }]) => `${seq}=${times}${waitS ? `+${waitS}` : ""}`);
  return [...spans.slice(0, MAX_RANGES), ...counts.slice(0, MAX_FAILURES)].join(" ");
}

/**
 * Examine a window that has just become complete, and return the number of suspects.
 *
 * @param {Window} window
 * @param {Metadata} metadata
 * @param {number} maxAttempts
 * @param {number} changesAtOnce
 */
export function markSuspects(window, metadata, maxAttempts, changesAtOnce) {
  if (!maxAttempts) return 0;
  const waiting = window.list().filter((it) => it.state === "waiting");
  const culprit = waiting.find((it) => it.stamp === metadata[SUSPECT_NOTE]);
  if (culprit) {
    culprit.suspicion = "culprit";
    return 0;
  }
  // A progress note proves a graceful stop, even if the handover note couldn't be written in time.
  const stoppedAt = Number(metadata[PROGRESS_NOTE]?.match(/^\d+/)?.[0] ?? -Infinity);
  if (waiting.some((it) => it.message.info.deliverySequence <= stoppedAt + 1)) return 0;
  // One crash is usually no change's fault. Without a window, a crash looks like a failure.
  const suspects = waiting
    .filter((it) => (window.isPinned ? it.crashes > 1 : it.failures))
    .filter((it) => it.attempts + 1 >= maxAttempts)
    .slice(0, changesAtOnce);
  for (const entry of suspects) entry.suspicion = "suspect";
  return suspects.length;
}
