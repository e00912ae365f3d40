// Finds out whether another replica is waiting for a partition, and leaves the partition to it.

import { setTimeout as sleep } from "node:timers/promises";
import { MIN_REST_MS } from "./policy.mjs";
import { now } from "./waiting.mjs";

/** @import { Api } from "../session.mjs" */
/** @import { Consumer, ConsumerState } from "./consumer.mjs" */
/** @import { Group } from "./group.mjs" */

/** Time for another replica that is between two pulls. */
const SECOND_LOOK_MS = 100;
const VALID_MS = 1000;

/** The other replicas of one consumer, which show only as its waiting pulls. */
export class Standbys {
  ownPulls = 0;
  #answer = Promise.resolve(false);
  /** Infinite while the answer is pending, so that concurrent calls share it. */
  #validUntilMs = -Infinity;
  #activeAtMs = -Infinity;
  #restsUntilMs = -Infinity;
  #restMs = 0;
  #consumerSeq = 0;
  #group;
  #consumer;

  /**
   * @param {Group} group
   * @param {Consumer} consumer
   */
  constructor(group, consumer) {
    this.#group = group;
    this.#consumer = consumer;
  }

  /** Ask the consumer, at most once a second. Waits while NATS is unavailable, until a shutdown. */
  areWaiting() {
    if (now() >= this.#validUntilMs) {
      this.#validUntilMs = Infinity;
      this.#answer = this.#lookTwice().finally(() => (this.#validUntilMs = now() + VALID_MS));
    }
    return this.#answer;
  }

  async #lookTwice() {
    if (await this.#look()) return true;
    await sleep(SECOND_LOOK_MS);
    return this.#look();
  }

  async #look() {
    return (await this.#group.retry((api) => this.count(api))) > 0;
  }

  /** @param {Api} api */
  async count(api) {
    const { ownPulls } = this;
    const state = await this.#consumer.read(api);
    return state.waitingPulls - Math.max(ownPulls, this.ownPulls);
  }

  /** Whether this replica *rests*: it doesn't pull, so that the others get the changes. */
  get haveTurn() {
    return now() < this.#restsUntilMs;
  }

  /** @param {number} restMs */
  giveTurn(restMs) {
    this.#activeAtMs = now();
    this.#restsUntilMs = this.#activeAtMs + restMs;
    this.#restMs = restMs;
  }

  /** Count a rest from now, because the others can't begin while this replica's calls run. */
  postponeTurn() {
    if (this.haveTurn) this.#restsUntilMs = now() + this.#restMs;
  }

  /**
   * End the rest if the others have gone.
   *
   * @param {ConsumerState} state
   */
  observe({ waitingPulls, consumerSeq }) {
    if (waitingPulls || consumerSeq !== this.#consumerSeq) {
      this.#activeAtMs = now();
      this.#consumerSeq = consumerSeq;
    } else if (now() >= this.#activeAtMs + MIN_REST_MS) {
      this.#restsUntilMs = -Infinity;
    }
  }
}
