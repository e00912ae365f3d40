// A message in a replica's window, and what has been tried with it.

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
  /** `snapshotBegin` or `snapshotEnd`, if the window lets other changes pass each other. */
  boundary = "";
  /** A second key, from `orderBy` or the header `Mnc-Key`; empty if there is none. */
  orderKey = "";
  /**
   * The failure of `orderBy`. Every attempt fails with it.
   *
   * @type {Failure | null}
   */
  orderFailure = null;
  /** Whether every partition receives the message. */
  isShared = false;
  /** Whether the partitions have agreed that later changes may pass this shared snapshot's end. */
  isPassed = false;
  /**
   * A change is `failed` until the replica has decided what follows.
   *
   * @type {"waiting" | "running" | "failed" | "done"}
   */
  state = "waiting";
  retryAtMs = 0;
  /** The size to which failures have cut the change's batch; 0 if they haven't. */
  splitSize = 0;
  /**
   * The size to which a PermanentError has cut the change's batch; 0 if none has. Unlike
   * `splitSize`, it leaves the role as it is, so the halves wait for no pause.
   */
  searchSize = 0;
  /** How often the change's batch has failed without being split. */
  batchRetries = 0;
  /** How often the change has failed alone, on any replica. */
  failures = 0;
  /** How many replicas have received the change, and neither answered nor handed it over. */
  crashes = 0;
  /**
   * Whether the change may have killed a replica, or has done so while it ran alone.
   *
   * @type {"" | "suspect" | "culprit"}
   */
  suspicion = "";

  /**
   * @param {Message} message
   * @param {DeliveredChange} change
   * @param {string} collection
   * @param {number} receivedAtMs
   * @param {number} maxBatch
   */
  constructor(message, change, collection, receivedAtMs, maxBatch) {
    /** The latest delivery of the message to this replica. */
    this.message = message;
    this.seq = message.seq;
    /** @type {DeliveredChange | null} Until the first call takes it. */
    this.change = change;
    this.operation = change.operation;
    this.documentKey = change.key;
    this.collection = collection;
    /** Changes with the same key stay in order. A *barrier*, such as a drop, has none. */
    this.key = change.key ? `${collection} ${change.key}` : "";
    this.receivedAtMs = receivedAtMs;
    /** How often the message had been delivered when it entered the window. */
    this.earlierDeliveries = message.info.deliveryCount - 1;
    /** The worker's batch size, or 1 for a change that always comes alone. */
    this.maxBatch = this.key ? maxBatch : 1;
  }

  /**
   * Say whether the change has one of the keys that `addTo` has collected.
   *
   * @param {Set<string>} keys
   */
  isAmong(keys) {
    return keys.has(this.key) || (this.orderKey !== "" && keys.has(this.orderKey));
  }

  /** @param {Set<string>} keys */
  addTo(keys) {
    keys.add(this.key);
    if (this.orderKey) keys.add(this.orderKey);
  }

  /** Names the message in a note, also if a restored stream reuses sequence numbers. */
  get stamp() {
    return `${this.seq} ${this.message.timestampNanos}`;
  }

  /** How often the consumer has delivered the message, including the latest time. */
  get deliveries() {
    return this.message.info.deliveryCount;
  }

  /** How often the change may have been tried. A crash may have been another change's. */
  get attempts() {
    return this.failures + this.crashes;
  }

  /** @returns {Role} */
  get role() {
    if (this.failures && this.batchLimit === 1) return "retry";
    return this.failures || this.splitSize || this.batchRetries ? "part" : "new";
  }

  /** Whether the change's batch has failed, and hasn't been split. */
  get isRetriedWhole() {
    return this.batchRetries > 0 && !this.splitSize;
  }

  /** The largest batch that may contain the change. */
  get batchLimit() {
    const limit = this.suspicion ? 1 : this.splitSize || this.maxBatch;
    return Math.min(limit, this.searchSize || limit);
  }

  describe() {
    const document = this.documentKey ? `, document ${this.documentKey}` : "";
    return `${this.operation || "change"} in ${this.collection}${document}`;
  }
}

/** @param {Iterable<Entry>} entries */
export const inStreamOrder = (entries) => [...entries].sort((a, b) => a.seq - b.seq);
