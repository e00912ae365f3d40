/**
 * Return the link of an event or a marker, or NO_LINK.
 *
 * @param {JsMsg} message
 * @param {string} stream
 * @returns {Link}
 */
export function linkOf(message: JsMsg, stream: string): Link;
/** Decides whether a follower has missed a message. docs/dev/loss-detection.md has the rules. */
export class Audit {
    /**
     * @param {string} stream
     * @param {string} subject
     * @param {Position | null} position
     * @param {boolean} complete
     * @param {StreamState} state
     */
    constructor(stream: string, subject: string, position: Position | null, complete: boolean, state: StreamState);
    /** The subject of the anchor or its witness, if known. A round's state must ask about it. */
    anchorSubject: string;
    stream: string;
    subject: string;
    /** @type {Position} */
    position: Position;
    state: StreamState;
    /**
     * Begin with a new consumer on `state.leader`, and return its first sequence number.
     *
     * @param {StreamState} state
     */
    open(state: StreamState): number;
    /**
     * Return a round's verdict, or name a fact to add to the round before the next call.
     *
     * @param {Round} round
     * @returns {Verdict}
     */
    judge(round: Round): Verdict;
    #private;
}
/**
 * A pull, and the facts that the audit has asked for since.
 */
export type Round = {
    messages: JsMsg[];
    /**
     * Whether the caller will yield the position even without messages.
     */
    isDue: boolean;
    state?: StreamState | undefined;
    marker?: Link | undefined;
    /**
     * The oldest
     * matching message, and the first that was stored later than the anchor; 0 if there is none.
     */
    search?: {
        oldestSeq: number;
        oldestSubject: string;
        newerSeq: number;
    } | undefined;
};
/**
 * What to do about a round.
 */
export type Verdict = {
    kind: "state" | "marker" | "search" | "wait" | "accept" | "reopen" | "lost";
    reason?: string | undefined;
    /**
     * With `reopen`, the messages before the suspected loss.
     */
    deliveries?: Delivery[] | undefined;
};
import type { JsMsg } from "@nats-io/jetstream";
import type { Link } from "./delivery.mjs";
import type { Position } from "./position.mjs";
import type { StreamState } from "./delivery.mjs";
import type { Delivery } from "./delivery.mjs";
