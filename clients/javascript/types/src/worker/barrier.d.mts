/** @import { Api } from "../session.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Entry } from "./entry.mjs" */
/** @import { Group } from "./group.mjs" */
/** @import { Window } from "./window.mjs" */
export const BOUNDARY_NOTE: "mnc.boundary";
export function needsNote(window: Window, { isShared, boundary, seq }: Entry): boolean;
/** One partition's wait at an event. */
export class Barrier {
    /**
     * @param {Group} group
     * @param {number} number
     * @param {Window} window
     * @param {Entry} entry
     * @param {() => void} resume Is called when later changes may start.
     */
    constructor(group: Group, number: number, window: Window, entry: Entry, resume: () => void);
    /**
     * Wait for this partition's turn. Returns null if the window loses the event.
     *
     * @param {Api} api
     * @returns {Promise<"handle" | "acknowledge" | null>}
     */
    wait(api: Api): Promise<"handle" | "acknowledge" | null>;
    #private;
}
import type { Window } from "./window.mjs";
import type { Entry } from "./entry.mjs";
import type { Api } from "../session.mjs";
import type { Group } from "./group.mjs";
