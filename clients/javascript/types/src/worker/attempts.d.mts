/** The running calls of one partition. */
export class Attempts {
    /**
     * @param {Replica} replica
     * @param {number} number
     * @param {Window} window
     * @param {() => void} wake
     */
    constructor(replica: Replica, number: number, window: Window, wake: () => void);
    /** @type {Map<Call, string[]>} Each call, the oldest first, with the warnings logged about it. */
    running: Map<Call, string[]>;
    endedAtMs: number;
    standbys: Standbys;
    /** @param {Call} call */
    start(call: Call): void;
    /**
     * Only partition 0 notes an end: in the others, the note would claim readiness.
     *
     * @param {Entry} entry
     */
    noteBoundary({ boundary, stamp }: Entry): Promise<void>;
    /**
     * Drop the stuck changes that the consumer no longer has, and those to be skipped.
     *
     * @param {ConsumerState} state
     */
    dropSkipped(state: ConsumerState): void;
    /** @param {Entry} entry */
    skipIfListed(entry: Entry): void;
    /**
     * Examine a window that has just become complete.
     *
     * @param {ConsumerState} state
     */
    findSuspects({ metadata }: ConsumerState): void;
    /** Return the calls that have been running for that long, the oldest first. */
    slowCalls(longerThanMs?: number): Call[];
    /** Say whether a slow call has taken twice as long as any that has succeeded. */
    mayHang(): boolean;
    warnIfSlow(): void;
    #private;
}
import type { Call } from "./policy.mjs";
import { Standbys } from "./standbys.mjs";
import type { Entry } from "./entry.mjs";
import type { ConsumerState } from "./consumer.mjs";
import type { Replica } from "./replica.mjs";
import type { Window } from "./window.mjs";
