// The retry policy: which errors are transient, how long to wait for a reply, how long to pause
// between attempts, and when to replace the connection.

import { setTimeout as sleep } from "node:timers/promises";
import { ApiError, UnavailableError, warn } from "./errors.mjs";

/** @import { NatsConnection } from "./session.mjs" */

/**
 * The timeout of each attempt at a request, measured from the last message received. The first
 * attempts detect a failed server quickly, and later ones allow for a slow link.
 */
const TIMEOUTS_MS = [4_000, 4_000, 8_000, 16_000, 32_000];
/** A ping may take this much longer than a request, because its answer waits behind other data. */
const PING_MS = 10_000;

/** The errors for a missing account or stream, and for JetStream being disabled. */
const MISSING = [10035, 10039, 10059, 10076];
/** The errors with status 503 that no waiting fixes. */
const UNSUPPORTED = [10010, 10036];
const TRANSIENT = [
  ...[10118, 10119, 10194, 10195], // the stream or the consumer is offline
  ...[10007, 10009, 10041, 10124, 10202, 10226], // the cluster is changing
  ...[10012, 10014, 10049, 10051, 10096, 10104], // a server is still setting up the stream
  ...[10002, 10026, 10028, 10047], // a limit is reached
];

/**
 * Say whether waiting can fix an error of JetStream. clients/vectors.json has examples.
 *
 * @param {number} status
 * @param {number} code
 */
export function classify(status, code) {
  if (MISSING.includes(code)) return "missing";
  const isBusy = (status === 429 || status === 503) && !UNSUPPORTED.includes(code);
  return isBusy || TRANSIENT.includes(code) ? "transient" : "permanent";
}

/**
 * Say whether another attempt can succeed.
 *
 * @param {unknown} error
 * @param {boolean} isStreamKnown Whether the stream has existed, and so may come back.
 */
export function isWorthRetrying(error, isStreamKnown) {
  if (!(error instanceof ApiError)) return error instanceof UnavailableError;
  const kind = classify(error.status, error.code);
  return kind === "transient" || (kind === "missing" && isStreamKnown);
}

/** The connections with an unanswered ping. All their followers and workers share that. */
const pinged = new WeakSet();

/**
 * Reconnect only if the server ignores a ping too, because the connection is the application's.
 *
 * @param {any} connection With members that NatsConnection doesn't declare.
 * @param {number} timeoutMs
 */
async function replaceIfDead(connection, timeoutMs) {
  if (pinged.has(connection) || connection.options?.reconnect === false) return;
  pinged.add(connection);
  try {
    const { inBytes } = connection.stats();
    // If the process was frozen, the first timer fires before the answer is read.
    const silence = sleep(timeoutMs, null, { ref: false }).then(() =>
      sleep(100, true, { ref: false }),
    );
    const isSilent = await Promise.race([silence, connection.flush().then(() => false)]);
    if (isSilent && connection.stats().inBytes === inBytes) {
      warn(`NATS hasn't answered a ping for ${timeoutMs / 1000} s: reconnecting`);
      const socket = connection.protocol?.transport?.socket;
      await connection.reconnect();
      socket?.destroy?.(); // the transport would wait until it has sent its buffer
    }
  } catch {
    // The connection is closed, or is already reconnecting.
  } finally {
    pinged.delete(connection);
  }
}

/** Counts consecutive failures, which lengthen the pauses and the timeouts. */
export class Outage {
  #failures = 0;
  #silences = 0;

  get timeoutMs() {
    return TIMEOUTS_MS[Math.min(this.#silences, TIMEOUTS_MS.length - 1)];
  }

  /** Whether the outage is more than a leader election or a quick reconnect. */
  get isPersistent() {
    return this.#failures >= 5 || this.#silences >= 2;
  }

  /**
   * Record that a request has timed out, and check the connection while the retries continue.
   *
   * @param {NatsConnection} connection
   */
  countSilence(connection) {
    replaceIfDead(connection, PING_MS + this.timeoutMs);
    this.#silences++;
  }

  /**
   * Wait before the next attempt, and warn if the outage lasts.
   *
   * @param {string} stream
   * @param {Error} error
   */
  async pause(stream, error) {
    if (++this.#failures % 30 === 5) warn(`waiting for the stream ${stream}: ${error.message}`);
    await sleep(Math.min(1000, 50 * this.#failures ** 2));
  }

  end() {
    this.#failures = this.#silences = 0;
  }
}
