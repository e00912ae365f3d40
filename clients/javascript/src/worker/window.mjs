// Decides which of a partition's unacknowledged changes may be handled and acknowledged. Pure.
//
// Four rules keep each document's changes in order, whichever replicas JetStream delivers them to:
//
// 1. A replica starts handlers only if its window is *complete*: it holds all unacknowledged messages.
// 2. It starts and acknowledges them only during its *lease*, in which JetStream redelivers nothing.
// 3. A change is started, unless both are in one batch, and acknowledged only after the consumer has
//    confirmed the acknowledgement of the document's previous change.
// 4. Once a delivery has gone elsewhere, the window *drains*: its running handlers finish, and the
//    other messages go back to JetStream.

/** @import { DeliveredChange } from "../change.mjs" */
/** @import { Message } from "../delivery.mjs" */
/** @import { Thrown } from "./calls.mjs" */

/** An unacknowledged message that this replica holds. */
export class Entry {
  /**
   * A change is `failed` until the replica has decided what follows.
   *
   * @type {"waiting" | "running" | "failed" | "done"}
   */
  state = "waiting";
  retryAtMs = 0;
  /** The failed attempts since the message was delivered. */
  retries = 0;
  /** @type {Thrown | null} If set, the next step is to give up on the change. */
  fatal = null;
  /** Whether the change may have killed a replica. */
  isSuspect = false;
  /** Whether `change` was passed to the handler, which may have modified it. */
  isUsed = false;

  /**
   * @param {Message} message
   * @param {DeliveredChange} change
   * @param {string} collection
   * @param {number} receivedAtMs
   * @param {number} batchLimit
   */
  constructor(message, change, collection, receivedAtMs, batchLimit) {
    this.message = message;
    this.seq = message.seq;
    this.change = change;
    this.collection = collection;
    /** Changes with the same key stay in order. A *barrier*, such as a drop, has none. */
    this.key = change.key ? `${collection} ${change.key}` : "";
    this.receivedAtMs = receivedAtMs;
    /** The largest batch that may contain the change. It halves with each failed batch. */
    this.batchLimit = this.key ? batchLimit : 1;
  }

  /** How often the consumer has delivered the message, including this time. */
  get deliveries() {
    return this.message.info.deliveryCount;
  }
}

/** The messages that one replica holds of one consumer, in stream order once it is complete. */
export class Window {
  /** @type {Map<number, Entry>} */
  entries = new Map();
  sizeBytes = 0;
  /** @type {"collecting" | "complete" | "draining"} */
  mode = "collecting";
  /** Whether the consumer may deliver several messages at once, to its pinned replica. */
  isPinned = false;
  /** The number of the last delivery to this replica. */
  consumerSeq = -1;
  /** Whether a delivery has gone elsewhere since the window was last empty. */
  #hasGap = false;
  #highestSeq = 0;
  #leasedUntilMs = 0;
  #isInterrupted = false;
  #leaseMs;
  #isKeyed;

  /**
   * @param {number} ackWaitMs
   * @param {{isKeyed: boolean}} options Unless keyed, the changes of all documents stay in order.
   */
  constructor(ackWaitMs, { isKeyed }) {
    this.#leaseMs = ackWaitMs / 2;
    this.#isKeyed = isKeyed;
  }

  get size() {
    return this.entries.size;
  }

  // --- ownership ---------------------------------------------------------------------------------

  /**
   * @param {Entry} entry
   * @param {number} pulledAtMs A time before the message's delivery.
   */
  receive(entry, pulledAtMs) {
    const { message, seq } = entry;
    const held = this.entries.get(seq);
    const isNext = message.info.deliverySequence === this.consumerSeq + 1;
    const isOlder = seq <= this.#highestSeq && !held;
    this.isPinned = !!message.headers?.has("Nats-Pin-Id");
    this.#hasGap = this.size > 0 && (this.#hasGap || !isNext);
    if (!this.size) {
      this.#leasedUntilMs = pulledAtMs + this.#leaseMs;
      this.#highestSeq = 0;
      // Without a pin, a new message is only delivered after all others were acknowledged.
      const isOnly = !this.isPinned || (isNext && this.mode === "complete");
      this.mode = isOnly && entry.deliveries === 1 ? "complete" : "collecting";
    } else if (!isNext || (isOlder && this.mode === "complete")) {
      this.mode = "draining";
    }
    this.consumerSeq = message.info.deliverySequence;
    this.#highestSeq = Math.max(this.#highestSeq, seq);
    if (held) {
      held.message = message;
    } else {
      this.entries.set(seq, entry);
      this.sizeBytes += message.data.length;
    }
  }

  /**
   * Apply the consumer's state, and return the entries that are no longer this replica's.
   *
   * @param {number} consumerSeq
   * @param {number} missing The number of unacknowledged messages minus that of the entries.
   * @param {number} askedAtMs When the replica reported progress on the entries.
   * @param {number} nowMs
   */
  confirm(consumerSeq, missing, askedAtMs, nowMs) {
    this.#isInterrupted = false;
    const isLatest = consumerSeq === this.consumerSeq && !this.#hasGap;
    const isKept = this.isPinned && nowMs < this.#leasedUntilMs;
    if (!(isLatest || isKept) || consumerSeq < this.consumerSeq) return this.clear();
    // No progress report takes a message out of the queue for redelivery.
    const isOverdue =
      this.isPinned && this.size > 0 && nowMs >= this.#leasedUntilMs + this.#leaseMs / 2;
    this.#leasedUntilMs = askedAtMs + this.#leaseMs;
    if (!isLatest || isOverdue || (this.mode === "complete" ? missing > 0 : missing < 0)) {
      this.mode = "draining";
    } else if (this.mode === "collecting" && !missing) {
      this.mode = "complete";
      this.entries = new Map([...this.entries].sort(([a], [b]) => a - b));
    }
    return [];
  }

  /** Suspend the lease until the next `confirm`, because a server may have restarted. */
  interrupt() {
    this.#isInterrupted = true;
  }

  /** @param {number} nowMs */
  isLeased(nowMs) {
    return nowMs < this.#leasedUntilMs && !this.#isInterrupted;
  }

  /** @param {Entry} entry */
  holds(entry) {
    return this.entries.get(entry.seq) === entry;
  }

  /** @param {Entry} entry */
  remove(entry) {
    if (!this.holds(entry)) return;
    this.entries.delete(entry.seq);
    this.sizeBytes -= entry.message.data.length;
  }

  /** Forget all entries, and return them. */
  clear() {
    const entries = [...this.entries.values()];
    this.entries.clear();
    this.sizeBytes = 0;
    this.mode = "collecting";
    return entries;
  }

  // --- order -------------------------------------------------------------------------------------

  /**
   * Return the oldest changes that one call of the handler may take now.
   *
   * @param {number} nowMs
   * @returns {Entry[]}
   */
  nextBatch(nowMs) {
    if (this.mode !== "complete" || !this.isLeased(nowMs)) return [];
    const batch = [];
    const blocked = new Set();
    let limit = Infinity;
    for (const entry of this.entries.values()) {
      const isReady = entry.state === "waiting" && entry.retryAtMs <= nowMs;
      if (!entry.key) return isReady && !batch.length && !blocked.size ? [entry] : batch;
      if (isReady && !blocked.has(entry.key) && batch.length < entry.batchLimit) {
        limit = Math.min(limit, entry.batchLimit);
        if (batch.push(entry) >= limit) break;
      } else if (this.#isKeyed) blocked.add(entry.key);
      else break;
    }
    return batch;
  }

  /**
   * Return the handled changes whose documents have no earlier change in the window.
   *
   * @param {number} nowMs
   */
  nextAcknowledgements(nowMs) {
    // While collecting, an acknowledgement in flight would falsify the count.
    if (this.mode === "collecting" || !this.isLeased(nowMs)) return [];
    const entries = [...this.entries.values()];
    const end = entries.findLastIndex((it) => it.state === "done") + 1;
    const seen = new Set();
    return entries.slice(0, end).filter(({ key, state }) => {
      const isOldest = !seen.has(key);
      seen.add(key);
      return isOldest && state === "done";
    });
  }
}
