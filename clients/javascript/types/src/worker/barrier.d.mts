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
export function passBarrier(api: Api, group: Group, number: number, window: Window, entry: Entry): Promise<"handle" | "acknowledge" | null>;
/** @import { Api } from "../session.mjs" */
/** @import { Entry } from "./entry.mjs" */
/** @import { Group } from "./group.mjs" */
/** @import { Window } from "./window.mjs" */
export const BOUNDARY_NOTE: "mnc.boundary";
export function needsNote(window: Window, { isShared, boundary, seq }: Entry): boolean;
import type { Api } from "../session.mjs";
import type { Group } from "./group.mjs";
import type { Window } from "./window.mjs";
import type { Entry } from "./entry.mjs";
