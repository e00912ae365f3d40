// What JetStream delivers: a message with its metadata, the state of its stream, and the link from
// an event to the previous one.

import { warn } from "./errors.mjs";

/** @import { JsMsg, StreamInfo } from "@nats-io/jetstream" */
/** @import { Position } from "./position.mjs" */

export const NS_PER_MS = 1_000_000;
export const decoder = new TextDecoder();

/** @param {bigint} nanoseconds */
export const toMs = (nanoseconds) => Number(nanoseconds / BigInt(NS_PER_MS));

/** @typedef {{message: JsMsg, position: Position}} Delivery */

/** @typedef {Pick<JsMsg, "subject" | "sid" | "data" | "headers" | "json"> & {reply?: string}} Reply */

/**
 * A message of a consumer. Acknowledging it has no effect: a position or a worker takes that role.
 *
 * The class implements JsMsg without declaring so: otherwise, a new member in a later version of
 * that interface would fail the type checks of applications.
 */
export class Message {
  /** @param {Omit<Reply, "json">} reply */
  constructor({ subject, sid, data, headers, reply = "" }) {
    // $JS.ACK.[<domain>.<account>.]<stream>.<consumer>.<count>.<seq>.<consumer seq>.<time>.<pending>
    const tokens = reply.split(".").slice(2);
    const [domain, account_hash] = tokens.length > 7 ? tokens.splice(0, 2) : ["_", ""];
    const [stream, consumer, count, seq, consumerSeq, timestamp, pending] = tokens;
    this.subject = subject;
    this.sid = sid;
    this.data = data;
    /** @type {JsMsg["headers"]} */
    this.headers = headers;
    this.reply = reply;
    this.seq = Number(seq);
    this.redelivered = Number(count) > 1;
    this.timestampNanos = BigInt(timestamp);
    this.info = {
      domain: domain === "_" ? "" : domain,
      account_hash,
      stream,
      consumer,
      deliveryCount: Number(count),
      redelivered: this.redelivered,
      streamSequence: this.seq,
      deliverySequence: Number(consumerSeq),
      timestampNanos: Number(timestamp),
      pending: Number(pending),
    };
  }

  get time() {
    return new Date(this.info.timestampNanos / NS_PER_MS);
  }

  get timestamp() {
    return this.time.toISOString();
  }

  string() {
    return decoder.decode(this.data);
  }

  json() {
    return JSON.parse(this.string());
  }

  nak() {
    warnOfNoEffect("nak");
  }

  term() {
    warnOfNoEffect("term");
  }

  ack() {}
  next() {}
  working() {}

  async ackAck() {
    return true;
  }
}

/**
 * Return the subject for answering another message of the same consumer.
 *
 * @param {Message} model
 * @param {number} seq
 * @param {number} consumerSeq
 */
export function replyFor(model, seq, consumerSeq) {
  const tokens = model.reply.split(".");
  tokens.splice(tokens.length === 9 ? 4 : 6, 3, "1", String(seq), String(consumerSeq));
  return tokens.join(".");
}

const warnedMethods = new Set();

/** @param {string} method */
function warnOfNoEffect(method) {
  if (warnedMethods.has(method)) return;
  warnedMethods.add(method);
  warn(
    `${method}() has no effect on this message: to have a change retried, use work() and throw ` +
      "an error in its handler",
  );
}

/**
 * Say whether the stream removes a message regardless of its limits, as it does markers.
 *
 * @param {JsMsg} message
 */
export const isTransient = ({ headers }) =>
  !!(headers?.has("Nats-Rollup") || headers?.has("Nats-TTL"));

/**
 * Return the JSON object in `data`, or undefined if `data` is anything else.
 *
 * @param {Uint8Array} data
 */
export function parseObject(data) {
  try {
    const first = data.find((byte) => byte > " ".charCodeAt(0));
    return first === "{".charCodeAt(0) ? JSON.parse(decoder.decode(data)) : undefined;
  } catch {
    return undefined;
  }
}

/** What the client needs from the answer to STREAM.INFO. Times are the server's. */
export class StreamState {
  /** @param {StreamInfo} info */
  constructor({ cluster, config, created, state, ts }) {
    this.leader = cluster?.leader ?? "";
    this.isClustered = !!cluster?.name;
    this.createdS = Math.floor(Date.parse(created) / 1000);
    this.nowMs = Date.parse(String(ts));
    this.firstSeq = state.first_seq;
    /** When the first message was stored; `nowMs` in an empty stream. */
    this.firstMs = state.messages ? Date.parse(state.first_ts) : this.nowMs;
    this.lastSeq = state.last_seq;
    this.maxAgeMs = config.max_age / NS_PER_MS || Infinity;
    /** Whether a limit on size or count removes the oldest messages. */
    this.evicts = config.discard === "old" && Math.max(config.max_msgs, config.max_bytes) > 0;
    /** Whether a message replaces earlier ones with its subject, as in a key-value bucket. */
    this.isCompacted = config.max_msgs_per_subject > 0;
    this.keepsReadMessages = config.retention === "limits";
    this.removesSingleMessages = this.isCompacted || !this.keepsReadMessages;
    /** Whether the stream has a message on the subject that the request asked about. */
    this.hasSubject = Object.keys(state.subjects ?? {}).length > 0;
    this.hasMarkers = !!config.allow_atomic;
    /** Whether the stream's server is 2.11 or newer, which also introduced its version metadata. */
    this.hasPinning = "_nats.level" in (config.metadata ?? {});
  }

  /** @param {number} storedMs */
  isExpired(storedMs) {
    return this.nowMs - storedMs >= this.maxAgeMs;
  }
}

/**
 * A statement that the last event with the filter `events` was the one at `previous`.
 *
 * @typedef {{events: string, previous: number}} Link
 */

/** @type {Link} */
export const NO_LINK = { events: "", previous: 0 };

/**
 * A negative link is relative to the message that has it.
 *
 * @param {number} link
 * @param {number} seq
 */
export const resolveLink = (link, seq) => (link < 0 ? seq + link : link);

/**
 * Return a message that no consumer has delivered.
 *
 * @param {{subject: string, data: Uint8Array, headers: Record<string, string>, sequence?: number,
 *   attempt?: number}} parts
 */
export function detachedMessage({ subject, data, headers, sequence = 0, attempt = 1 }) {
  // Imitate the readers of MsgHdrs, because the client imports no code from the NATS packages.
  const readers = /** @type {any} */ ({
    has: (/** @type {string} */ name) => name in headers,
    get: (/** @type {string} */ name) => headers[name] ?? "",
    keys: () => Object.keys(headers),
  });
  const reply = `$JS.ACK.cs.test.${attempt}.${sequence}.0.${Date.now()}000000.0`;
  return new Message({ subject, sid: 0, data, headers: readers, reply });
}
