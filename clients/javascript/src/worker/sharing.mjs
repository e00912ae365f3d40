// Spreads the pins of a worker's partitions evenly over its replicas.
//
// Replicas know each other only as waiting pulls. A replica's share is the number of partitions that
// have had a message, divided by the number of replicas. With more than its share, rounded up, a
// replica drains a window as it does at a shutdown, so the order never depends on this file.
//
// Rounding up can leave a replica without work: three may hold 2, 2 and 0 partitions. So a replica
// with less than its share, rounded down, asks for a partition by noting that partition's pin. The
// pin's owner then rounds down too. The request ends with the pin.

import { MIN_REST_MS } from "./policy.mjs";
import { now } from "./waiting.mjs";

/** @import { Partition } from "./partition.mjs" */
/** @import { Replica } from "./replica.mjs" */

const WANTED_NOTE = "mnc.wanted";

/** Decides which partitions one replica leaves or asks for. */
export class Sharing {
  #asksAtMs = Infinity;
  #replica;

  /** @param {Replica} replica */
  constructor(replica) {
    this.#replica = replica;
  }

  /**
   * Leave or ask for a partition whose state has just been read.
   *
   * @param {Partition} partition
   */
  async balance(partition) {
    const { window, attempts, state, api } = partition;
    // A replica that has left a partition doesn't show there for a while.
    const busiest = this.#replica.partitions.reduce((most, it) =>
      it.state.waitingPulls > most.state.waitingPulls ? it : most,
    );
    if (!window.hasPartition) return this.#askIfShort(partition, busiest.state.waitingPulls);
    if (!this.#isSurplus(partition, busiest.state.waitingPulls)) return;
    const others = Math.max(await busiest.attempts.standbys.count(api), state.waitingPulls);
    if (!this.#isSurplus(partition, others)) return;
    window.leave();
    // JetStream pins any replica, so each of the others may have to pass it on.
    attempts.standbys.giveTurn(others * MIN_REST_MS);
  }

  /** @param {number} others */
  #share(others) {
    return this.#replica.partitions.filter((it) => it.state.consumerSeq).length / (others + 1);
  }

  /**
   * @param {Partition} partition
   * @param {number} others
   */
  #isSurplus(partition, others) {
    const [{ partitions }, { attempts, state, window }] = [this.#replica, partition];
    const held = partitions.filter((it) => it.window.hasPartition && it.window.mode === "complete");
    if (!held.includes(partition) || !state.waitingPulls || attempts.mayHang()) return false;
    if (state.metadata[WANTED_NOTE] === window.pin) {
      return held.length > Math.max(Math.floor(this.#share(others)), 1);
    }
    const isSlow = (/** @type {Partition} */ it) => it.attempts.slowCalls().length > 0;
    const drainsFirst = !isSlow(partition) || held.every(isSlow);
    return drainsFirst && held.length > Math.ceil(this.#share(others));
  }

  /**
   * @param {Partition} partition
   * @param {number} others
   */
  async #askIfShort({ state, attempts, consumer, api }, others) {
    const { partitions, group } = this.#replica;
    const isSettled = partitions.every((it) => it.state.pin || !it.state.consumerSeq);
    const held = partitions.filter((it) => it.window.hasPartition).length;
    if (!(others && isSettled && held < Math.floor(this.#share(others)))) {
      this.#asksAtMs = Infinity;
      return;
    }
    // Within this time, all replicas have compared their pins with their share.
    this.#asksAtMs = Math.min(this.#asksAtMs, now() + group.ackWaitMs / 4);
    const isUnasked = state.pin && state.pin !== state.metadata[WANTED_NOTE];
    if (now() < this.#asksAtMs || !isUnasked || attempts.standbys.haveTurn) return;
    this.#asksAtMs = Infinity;
    await consumer.note(api, WANTED_NOTE, () => state.pin);
  }
}
