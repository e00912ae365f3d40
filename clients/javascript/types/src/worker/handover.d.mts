/**
 * Give the entries of a window that is being collected their earlier attempts.
 *
 * @param {Window} window
 * @param {Metadata} metadata
 */
export function inherit(window: Window, metadata: Metadata): void;
/**
 * Return the note for returning these entries, with what still applies of the previous one.
 *
 * @param {Entry[]} entries
 * @param {Metadata} metadata
 * @param {number} acknowledgedSeq
 * @param {number} nowMs Infinite at a shutdown: that ends every backoff, because a deploy may bring
 *   the fix.
 */
export function toNote(entries: Entry[], metadata: Metadata, acknowledgedSeq: number, nowMs: number): string;
/**
 * Examine a window that has just become complete, and return the number of suspects.
 *
 * @param {Window} window
 * @param {Metadata} metadata
 * @param {number} maxAttempts
 * @param {number} changesAtOnce
 */
export function markSuspects(window: Window, metadata: Metadata, maxAttempts: number, changesAtOnce: number): number;
/** @import { Entry } from "./entry.mjs" */
/** @import { Window } from "./window.mjs" */
/** @typedef {Record<string, string>} Metadata */
export const HANDOVER_NOTE: "mnc.handover";
export const SUSPECT_NOTE: "mnc.suspect";
export type Metadata = Record<string, string>;
import type { Window } from "./window.mjs";
import type { Entry } from "./entry.mjs";
