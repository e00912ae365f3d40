/** @import { DeliveredChange } from "../change.mjs" */
/** @import { Message } from "../delivery.mjs" */
/** @import { Thrown } from "./calls.mjs" */
/** An unacknowledged message that this replica holds. */
export class Entry {
    /**
     * @param {Message} message
     * @param {DeliveredChange} change
     * @param {string} collection
     * @param {number} receivedAtMs
     * @param {number} batchLimit
     */
    constructor(message: Message, change: DeliveredChange, collection: string, receivedAtMs: number, batchLimit: number);
    /**
     * A change is `failed` until the replica has decided what follows.
     *
     * @type {"waiting" | "running" | "failed" | "done"}
     */
    state: "waiting" | "running" | "failed" | "done";
    retryAtMs: number;
    /** The failed attempts since the message was delivered. */
    retries: number;
    /** @type {Thrown | null} If set, the next step is to give up on the change. */
    fatal: Thrown | null;
    /** Whether the change may have killed a replica. */
    isSuspect: boolean;
    /** Whether `change` was passed to the handler, which may have modified it. */
    isUsed: boolean;
    message: Message;
    seq: number;
    change: DeliveredChange;
    collection: string;
    /** Changes with the same key stay in order. A *barrier*, such as a drop, has none. */
    key: string;
    receivedAtMs: number;
    /** The largest batch that may contain the change. It halves with each failed batch. */
    batchLimit: number;
    /** How often the consumer has delivered the message, including this time. */
    get deliveries(): number;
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
    /** @type {"collecting" | "complete" | "draining"} */
    mode: "collecting" | "complete" | "draining";
    /** Whether the consumer may deliver several messages at once, to its pinned replica. */
    isPinned: boolean;
    /** The number of the last delivery to this replica. */
    consumerSeq: number;
    get size(): number;
    /**
     * @param {Entry} entry
     * @param {number} pulledAtMs A time before the message's delivery.
     */
    receive(entry: Entry, pulledAtMs: number): void;
    /**
     * Apply the consumer's state, and return the entries that are no longer this replica's.
     *
     * @param {number} consumerSeq
     * @param {number} missing The number of unacknowledged messages minus that of the entries.
     * @param {number} askedAtMs When the replica reported progress on the entries.
     * @param {number} nowMs
     */
    confirm(consumerSeq: number, missing: number, askedAtMs: number, nowMs: number): Entry[];
    /** Suspend the lease until the next `confirm`, because a server may have restarted. */
    interrupt(): void;
    /** @param {number} nowMs */
    isLeased(nowMs: number): boolean;
    /** @param {Entry} entry */
    holds(entry: Entry): boolean;
    /** @param {Entry} entry */
    remove(entry: Entry): void;
    /** Forget all entries, and return them. */
    clear(): Entry[];
    /**
     * Return the oldest changes that one call of the handler may take now.
     *
     * @param {number} nowMs
     * @returns {Entry[]}
     */
    nextBatch(nowMs: number): Entry[];
    /**
     * Return the handled changes whose documents have no earlier change in the window.
     *
     * @param {number} nowMs
     */
    nextAcknowledgements(nowMs: number): Entry[];
    #private;
}
import type { Thrown } from "./calls.mjs";
import type { Message } from "../delivery.mjs";
import type { DeliveredChange } from "../change.mjs";
