// Tells a bad change from a broken replica. Pure.
//
// A failure is the change's fault if this replica handles other changes. Otherwise the replica *rests*
// so that another one tries the change, and doesn't give up on the change until that has happened.

/** @import { Message } from "../delivery.mjs" */

/** Longer than a pin lasts, so that another replica gets it. */
export const MIN_REST_MS = 4000;
const MAX_REST_MS = 64_000;
/** An earlier success is no proof for ever, because the replica may have broken since. */
const TRUSTED_FAILURES = 5;
/** How often a replica passes one change on. Without a limit, none might ever give up. */
const MAX_PASSES = 2;

/**
 * This replica's failed attempts at one change.
 *
 * @typedef {{successesBefore: number, count: number, deliveries: Set<number>, passes: number}} Failures
 */

/** What one replica knows about its handler, from the changes of one partition. */
export class Health {
  /** @type {Map<number, Failures>} */
  failures = new Map();
  peerSeenAtMs = -Infinity;
  /** How often the replica has rested since its last success. */
  rests = 0;
  #successes = 0;
  /** How many different changes have begun to fail since the last success. */
  #streak = 0;

  succeed() {
    this.#successes++;
    this.#streak = this.rests = 0;
  }

  /** @param {Message} message */
  fail({ seq, info }) {
    let failures = this.failures.get(seq);
    if (!failures) {
      failures = { successesBefore: this.#successes, count: 0, deliveries: new Set(), passes: 0 };
      this.failures.set(seq, failures);
      this.#streak++;
    }
    failures.count++;
    failures.deliveries.add(info.deliverySequence);
    return failures;
  }

  /** @param {number} acknowledgedSeq */
  forget(acknowledgedSeq) {
    for (const seq of this.failures.keys()) if (seq <= acknowledgedSeq) this.failures.delete(seq);
  }

  /**
   * Say whether another change has succeeded right before these failures, or since.
   *
   * @param {Failures} failures
   */
  blamesChange(failures) {
    if (this.#successes > failures.successesBefore) return true;
    return this.#successes > 0 && this.#streak <= 1 && failures.count <= TRUSTED_FAILURES;
  }

  /**
   * Decide whether to leave a change to one of the replicas that are waiting for work.
   *
   * @param {Failures} failures
   * @param {number} standbys
   */
  passesOn(failures, standbys) {
    if (this.blamesChange(failures) || !standbys || failures.passes >= MAX_PASSES) return false;
    failures.passes++;
    return true;
  }

  /**
   * Return false if a resting replica may still succeed at a change that isn't passed on.
   *
   * @param {Failures} failures
   * @param {Message} message
   * @param {number} nowMs
   */
  mayGiveUp(failures, message, nowMs) {
    // With a pin, a handover also redelivers untried changes.
    const isEvidence = !message.headers?.has("Nats-Pin-Id") || failures.passes > 0;
    const wasTriedElsewhere = isEvidence && message.info.deliveryCount > failures.deliveries.size;
    const isAlone = nowMs > this.peerSeenAtMs + MAX_REST_MS + MIN_REST_MS;
    return this.blamesChange(failures) || wasTriedElsewhere || isAlone;
  }

  /**
   * Begin a rest after an attempt that took `wastedMs`, and return its length.
   *
   * @param {number} wastedMs
   */
  restMs(wastedMs) {
    this.rests++;
    return Math.min(Math.max(MIN_REST_MS * 2 ** (this.rests - 1), 10 * wastedMs), MAX_REST_MS);
  }
}
