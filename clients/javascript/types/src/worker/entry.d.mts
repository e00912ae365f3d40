/** @import { DeliveredChange } from "../change.mjs" */
/** @import { Message } from "../delivery.mjs" */
/** @import { Failure } from "./causes.mjs" */
/**
 * Whether a change is untried, has failed and may be part of a batch, or must be retried alone.
 *
 * @typedef {"new" | "part" | "retry"} Role
 */
/** An unacknowledged message that this replica holds. */
export class Entry {
    /**
     * @param {Message} message
     * @param {DeliveredChange} change
     * @param {string} collection
     * @param {number} receivedAtMs
     * @param {number} maxBatch
     */
    constructor(message: Message, change: DeliveredChange, collection: string, receivedAtMs: number, maxBatch: number);
    /** `snapshotBegin` or `snapshotEnd`, if the window lets other changes pass each other. */
    boundary: string;
    /** A second key, from `orderBy` or the header `Mnc-Key`; empty if there is none. */
    orderKey: string;
    /**
     * The failure of `orderBy`. Every attempt fails with it.
     *
     * @type {Failure | null}
     */
    orderFailure: Failure | null;
    /** Whether every partition receives the message. */
    isShared: boolean;
    /** Whether the partitions have agreed that later changes may pass this shared snapshot's end. */
    isPassed: boolean;
    /**
     * A change is `failed` until the replica has decided what follows.
     *
     * @type {"waiting" | "running" | "failed" | "done"}
     */
    state: "waiting" | "running" | "failed" | "done";
    retryAtMs: number;
    /** The size to which failures have cut the change's batch; 0 if they haven't. */
    splitSize: number;
    /**
     * The size to which a PermanentError has cut the change's batch; 0 if none has. Unlike
     * `splitSize`, it leaves the role as it is, so the halves wait for no pause.
     */
    searchSize: number;
    /** How often the change's batch has failed without being split. */
    batchRetries: number;
    /** How often the change has failed alone, on any replica. */
    failures: number;
    /** How many replicas have received the change, and neither answered nor handed it over. */
    crashes: number;
    /**
     * Whether the change may have killed a replica, or has done so while it ran alone.
     *
     * @type {"" | "suspect" | "culprit"}
     */
    suspicion: "" | "suspect" | "culprit";
    /** The latest delivery of the message to this replica. */
    message: Message;
    seq: number;
    /** @type {DeliveredChange | null} Until the first call takes it. */
    change: DeliveredChange | null;
    operation: string;
    documentKey: string;
    collection: string;
    /** Changes with the same key stay in order. A *barrier*, such as a drop, has none. */
    key: string;
    receivedAtMs: number;
    /** How often the message had been delivered when it entered the window. */
    earlierDeliveries: number;
    /** The worker's batch size, or 1 for a change that always comes alone. */
    maxBatch: number;
    /**
     * Say whether the change has one of the keys that `addTo` has collected.
     *
     * @param {Set<string>} keys
     */
    isAmong(keys: Set<string>): boolean;
    /** @param {Set<string>} keys */
    addTo(keys: Set<string>): void;
    /** Names the message in a note, also if a restored stream reuses sequence numbers. */
    get stamp(): string;
    /** How often the consumer has delivered the message, including the latest time. */
    get deliveries(): number;
    /** How often the change may have been tried. A crash may have been another change's. */
    get attempts(): number;
    /** @returns {Role} */
    get role(): Role;
    /** Whether the change's batch has failed, and hasn't been split. */
    get isRetriedWhole(): boolean;
    /** The largest batch that may contain the change. */
    get batchLimit(): number;
    describe(): string;
}
export function inStreamOrder(entries: Iterable<Entry>): Entry[];
/**
 * Whether a change is untried, has failed and may be part of a batch, or must be retried alone.
 */
export type Role = "new" | "part" | "retry";
import type { Failure } from "./causes.mjs";
import type { Message } from "../delivery.mjs";
import type { DeliveredChange } from "../change.mjs";
