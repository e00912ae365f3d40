/**
 * The end of the unbroken series of deliveries that followed a complete window.
 *
 * @typedef {object} Claim
 * @property {number} consumerSeq
 * @property {number} seq
 * @property {string} pin
 * @property {number} reportedAtMs When the replica last reported progress on the complete window.
 * @property {boolean} [hasSurvivedGap]
 */
/**
 * The consumer's state, and the circumstances of the request for it.
 *
 * @typedef {object} Reading
 * @property {ConsumerState} state
 * @property {number} missing The number of unacknowledged messages, minus that of the entries at
 *   `askedAtMs`.
 * @property {number} askedAtMs
 * @property {number} reportedAtMs When the replica had last reported progress on all entries.
 */
/**
 * What a replica has to do after comparing its window with the consumer.
 *
 * @typedef {object} Confirmation
 * @property {Entry[]} disowned The started changes that another replica may have received.
 * @property {number[]} recalled The stream sequence numbers to reject, so that JetStream delivers
 *   them again.
 */
/**
 * The changes at the beginning of a window that can't start, and whose keys block later ones.
 *
 * Searches for batches share a Front, or their cost would grow with the square of the concurrency.
 * A Front is outdated as soon as one of its changes fails or leaves the window.
 */
export class Front {
    /** @type {Set<string>} */
    keys: Set<string>;
    lastSeq: number;
    /**
     * Add a window's changes up to the first one that may start or is a barrier.
     *
     * @param {Iterable<Entry>} entries In stream order.
     */
    extend(entries: Iterable<Entry>): void;
}
/** The messages that one replica holds of one consumer, in stream order once it is complete. */
export class Window {
    /**
     * @param {number} ackWaitMs
     * @param {{isKeyed: boolean}} options Unless keyed, the changes of all documents stay in order.
     */
    constructor(ackWaitMs: number, { isKeyed }: {
        isKeyed: boolean;
    });
    /** @type {Map<number, Entry>} */
    entries: Map<number, Entry>;
    sizeBytes: number;
    /** Whether the consumer may deliver several messages at once, to its pinned replica. */
    isPinned: boolean;
    /** The id for the next pull. */
    pin: string;
    /** The number of the last delivery to this replica. */
    consumerSeq: number;
    get size(): number;
    list(): Entry[];
    /** Only this class changes the mode. docs/dev/worker-design.md lists the transitions. */
    get mode(): "complete" | "collecting" | "draining" | "reclaiming";
    /**
     * Whether this replica has the pin, or still works on a window whose pin has lapsed.
     *
     * Only a delivery brings a new pin, and none comes if the window holds the whole backlog.
     */
    get hasPartition(): boolean;
    /** Start no more calls, so that the messages can go back to JetStream. */
    drain(): void;
    /** Drain, and let the pin lapse, so that another replica gets the partition. */
    leave(): void;
    /** Note that the consumer has rejected the pin, and may therefore have a new leader. */
    losePin(): void;
    /** @param {Entry} entry */
    receive(entry: Entry): void;
    /**
     * Say whether to wait for late deliveries, and read again before calling `confirm`.
     *
     * @param {Reading} reading
     */
    lacksDeliveries({ state, missing }: Reading): boolean;
    /**
     * Apply the consumer's state, and renew the lease.
     *
     * @param {Reading} reading
     * @param {number} nowMs
     * @returns {Confirmation}
     */
    confirm(reading: Reading, nowMs: number): Confirmation;
    /** Suspend the lease until the next `confirm`, because a server may have restarted. */
    interrupt(): void;
    /** @param {number} nowMs */
    isLeased(nowMs: number): boolean;
    /** @param {number} nowMs */
    notePull(nowMs: number): void;
    /** @param {number} nowMs */
    mayStart(nowMs: number): boolean;
    /** @param {Entry} entry */
    holds(entry: Entry): boolean;
    /** @param {Entry} entry */
    remove(entry: Entry): void;
    /** Forget all entries, and return them. */
    clear(): Entry[];
    /**
     * Try to complete a draining window again, and say whether that has begun.
     *
     * @param {number} nowMs
     */
    reclaim(nowMs: number): boolean;
    /**
     * Call this for the newest of the entries that have lost the role `new`.
     *
     * @param {Entry} entry
     */
    noteFailure({ seq }: Entry): void;
    get mayHaveFailures(): boolean;
    /**
     * Return the failed changes that wait for nothing but their backoff, if `mayStart`. There are none
     * without a pin.
     */
    failedHeads(): Entry[];
    /**
     * Return the oldest changes with these roles that one call may take, if `mayStart`.
     *
     * @param {number} nowMs
     * @param {Role[]} roles
     * @param {{fromSeq?: number, front?: Front}} options
     * @returns {Entry[]}
     */
    nextBatch(nowMs: number, roles: Role[], { fromSeq, front }?: {
        fromSeq?: number;
        front?: Front;
    }): Entry[];
    /**
     * Say whether no later change may start.
     *
     * @param {Entry} entry
     */
    isBarrier(entry: Entry): boolean;
    /** @param {Entry} entry */
    isFirst(entry: Entry): boolean;
    /** @param {Entry} end */
    waitsForFailure({ seq }: Entry): boolean;
    /**
     * Say whether a later change has a call, which may be that of `onGiveUp`.
     *
     * @param {Entry} end
     */
    isOvertaken({ seq }: Entry): boolean;
    /**
     * Say whether a later snapshot has begun while this end lets changes pass.
     *
     * @param {Entry} end
     */
    isSuperseded(end: Entry): boolean;
    /**
     * Return the handled changes to acknowledge at once, each document's in their order.
     *
     * @param {number} nowMs
     */
    nextAcknowledgements(nowMs: number): Entry[];
    #private;
}
/**
 * The end of the unbroken series of deliveries that followed a complete window.
 */
export type Claim = {
    consumerSeq: number;
    seq: number;
    pin: string;
    /**
     * When the replica last reported progress on the complete window.
     */
    reportedAtMs: number;
    hasSurvivedGap?: boolean | undefined;
};
/**
 * The consumer's state, and the circumstances of the request for it.
 */
export type Reading = {
    state: ConsumerState;
    /**
     * The number of unacknowledged messages, minus that of the entries at
     * `askedAtMs`.
     */
    missing: number;
    askedAtMs: number;
    /**
     * When the replica had last reported progress on all entries.
     */
    reportedAtMs: number;
};
/**
 * What a replica has to do after comparing its window with the consumer.
 */
export type Confirmation = {
    /**
     * The started changes that another replica may have received.
     */
    disowned: Entry[];
    /**
     * The stream sequence numbers to reject, so that JetStream delivers
     * them again.
     */
    recalled: number[];
};
import type { Entry } from "./entry.mjs";
import type { Role } from "./entry.mjs";
import type { ConsumerState } from "./consumer.mjs";
