// Requests to JetStream, and the ephemeral consumers that read a stream.
//
// These are plain requests. @nats-io/jetstream needs more permissions, and doesn't report whether a
// pull ended because the server had no more messages or because a reply was lost.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Message, NS_PER_MS, StreamState } from "./delivery.mjs";
import {
  ApiError,
  INACTIVE_TOO_LONG,
  NO_TIER,
  NoRespondersError,
  PermissionDeniedError,
  TOO_MANY_CONSUMERS,
  TOO_MANY_REPLICAS,
  UnavailableError,
  isNotFound,
} from "./errors.mjs";
import { Outage, isWorthRetrying } from "./outage.mjs";

/** @import { ConsumerInfo, StreamInfo } from "@nats-io/jetstream" */
/** @import { Reply } from "./delivery.mjs" */

/** How long the server holds a pull open, unless the stream's `max_age` requires less. */
export const PULL_WAIT_MS = 1_000;
/** A worker's pull lasts a second, but gets no final status if it uses up `max_bytes` exactly. */
const LAST_STATUS_MS = 1_250;
/** The timeout for a message that is larger than a pull should be. */
const LARGE_MESSAGE_MS = 60_000;
/** The server deletes a consumer after this time without a pull, in case the client has crashed. */
const INACTIVE_MS = 30_000;
const GLANCE_MS = 3000;
const CREATE_ATTEMPTS = 20;
/** After so many attempts at a second consumer, a follower gives up its first one to make room. */
const ATTEMPTS_WITHOUT_SLOT = 6;
const SLOT_POLL_MS = 250;
const PULL_MESSAGES = 1_000;
const MIN_PULL_BYTES = 128 * 2 ** 10;
const MAX_PULL_BYTES = 8 * 2 ** 20;
/** How long a pull should occupy the link. The server disconnects a client after ten seconds. */
const PULL_MS = 2_000;

/**
 * A connection of `@nats-io/transport-node`. Only what the client uses is declared, because the full
 * type differs between minor versions of that package.
 *
 * @typedef {object} NatsConnection
 * @property {(subject: string, data?: any, options?: any) => void} publish
 * @property {(subject: string, options?: any) => {unsubscribe(): void}} subscribe
 * @property {() => AsyncIterable<object>} status
 * @property {{max_payload: number}} [info]
 */

/**
 * @typedef {object} RequestOptions
 * @property {AbortSignal} [signal] Stops waiting, and throws the signal's reason.
 * @property {string} [apiPrefix] For another JetStream domain or account, such as `$JS.hub.API`.
 */

/** @typedef {(error: Error | null, reply: Reply) => void} Callback */

/** Sends requests about one stream, and owns the consumers that it creates. */
export class Api {
  /** Whether a missing stream is worth waiting for, because it has existed. */
  isStreamKnown = false;
  /**
   * Whether to read from any server, which may be behind, and let the consumer expire. That costs a
   * cluster two entries in its Raft log; reading from the leader costs about nine.
   */
  isGlancing = false;
  /** @type {Set<Consumer>} */
  #consumers = new Set();
  outage = new Outage();

  /**
   * @param {NatsConnection} connection
   * @param {string} stream
   * @param {RequestOptions} options
   */
  constructor(connection, stream, { signal, apiPrefix = "$JS.API" }) {
    this.connection = connection;
    this.stream = stream;
    this.signal = signal;
    this.prefix = apiPrefix;
  }

  /**
   * Call `attempt` until NATS is available. Any failure releases all consumers.
   *
   * @template T
   * @param {() => Promise<T>} attempt
   */
  async retry(attempt) {
    for (;;) {
      try {
        return await attempt();
      } catch (error) {
        await this.recover(error);
      }
    }
  }

  /**
   * Pause before the next attempt, or throw `error` if waiting can't fix it.
   *
   * @param {any} error
   */
  async recover(error) {
    this.releaseAll();
    if (!isWorthRetrying(error, this.isStreamKnown)) throw error;
    await this.outage.pause(this.stream, error);
  }

  /**
   * Send a request, and pass each reply to `receive` until that returns true. Fails on a denial, a
   * reconnect, an abort, or the server's silence.
   *
   * @param {string} verb
   * @param {object | undefined} body
   * @param {(reply: Reply) => boolean} receive
   * @param {number} [minTimeoutMs]
   * @returns {Promise<void>}
   */
  exchange(verb, body, receive, minTimeoutMs = 0) {
    return this.#send([[`${this.prefix}.${verb}`, body]], receive, { minTimeoutMs });
  }

  /**
   * Pull from a durable consumer, and return the status if the server has ended the pull early.
   *
   * @param {string} consumer
   * @param {{batch: number}} request
   * @param {PullInbox} pullInbox Takes the messages.
   * @returns {Promise<Reply["headers"]>}
   */
  async pull(consumer, request, pullInbox) {
    const subject = `${this.prefix}.CONSUMER.MSG.NEXT.${this.stream}.${consumer}`;
    let status;
    let wanted = request.batch;
    const receive = (/** @type {Reply} */ reply) => {
      if (!reply.reply) status = reply.headers;
      return !reply.reply || --wanted === 0;
    };
    await this.#send([[subject, request]], receive, { pullInbox });
    return status;
  }

  /**
   * Send acknowledgements, and wait until all are confirmed.
   *
   * @param {[subject: string, answer: string][]} answers
   */
  answer(answers) {
    let unconfirmed = answers.length;
    return this.#send(answers, () => --unconfirmed === 0);
  }

  /**
   * Work like `exchange`, for several requests with any subjects. A string is sent as it is.
   *
   * @param {[subject: string, body: object | string | undefined][]} requests
   * @param {(reply: Reply) => boolean} receive
   * @param {{minTimeoutMs?: number, pullInbox?: PullInbox}} options
   */
  async #send(requests, receive, { minTimeoutMs = 0, pullInbox } = {}) {
    const { connection, signal } = this;
    signal?.throwIfAborted();
    const inbox = pullInbox?.nextSubject() ?? newInbox(connection);
    const needed = new Set([requests[0][0], pullInbox?.filter ?? inbox]);
    const listeners = statusListeners(connection);
    /** @type {(() => void)[]} */
    const cleanups = [];
    try {
      await new Promise((finish, fail) => {
        const { timeoutMs } = this.outage;
        const onSilence = () => {
          this.outage.countSilence(connection);
          fail(new UnavailableError("JetStream doesn't answer"));
        };
        const timer = setTimeout(onSilence, Math.max(timeoutMs, minTimeoutMs));
        /** @type {NodeJS.Timeout | undefined} */
        let lastStatus;
        const onAbort = () => fail(signal?.reason);
        /** @param {any} status */
        const onStatus = ({ type, error }) => {
          if (type === "reconnect" || type === "close") fail(new UnavailableError(type));
          if (error?.name !== "PermissionViolationError" || !needed.has(error.subject)) return;
          const verb = error.operation === "publish" ? "publish" : "subscribe";
          const subject = error.subject.replace(/^(\$JS\.ACK\..+)(\.\d+){5}$/, "$1.>");
          const text = `the NATS user lacks the permission to ${verb} to ${subject}`;
          fail(new PermissionDeniedError(`${text}: see docs/permissions.md`));
        };
        listeners.add(onStatus);
        signal?.addEventListener("abort", onAbort);
        cleanups.push(() => {
          clearTimeout(timer);
          clearTimeout(lastStatus);
          listeners.delete(onStatus);
          signal?.removeEventListener("abort", onAbort);
        });
        /** @type {Callback} */
        const callback = (error, reply) => {
          if (error) return; // a denial, which the connection's status reports as well
          timer.refresh();
          try {
            const isUnheard = !reply.reply && reply.headers?.code === 503;
            if (isUnheard) throw new NoRespondersError("no server offers JetStream");
            if (receive(reply)) finish(undefined);
            else if (pullInbox)
              lastStatus = lastStatus?.refresh() ?? setTimeout(finish, LAST_STATUS_MS);
          } catch (error) {
            fail(error);
          }
        };
        const replies = (pullInbox ?? connection).subscribe(inbox, { callback });
        cleanups.push(() => replies.unsubscribe());
        for (const [subject, body] of requests) {
          const data = typeof body === "object" ? JSON.stringify(body) : body;
          connection.publish(subject, data, { reply: inbox });
        }
      });
    } finally {
      for (const cleanup of cleanups) cleanup();
    }
  }

  /**
   * Return the answer to a request. Throws ApiError if that is an error.
   *
   * @param {string} verb
   * @param {object} [body]
   * @returns {Promise<any>}
   */
  async request(verb, body) {
    /** @type {any} */
    let answer;
    await this.exchange(verb, body, (reply) => Boolean((answer = reply.json())));
    if (answer.error) throw new ApiError(answer.error, verb);
    return answer;
  }

  /** @param {string} [subject] The subject that `hasSubject` is about. */
  async streamState(subject) {
    /** @type {StreamInfo} */
    const info = await this.request(`STREAM.INFO.${this.stream}`, { subjects_filter: subject });
    if (info.cluster?.name && !info.cluster.leader) {
      throw new UnavailableError("the stream has no leader");
    }
    return new StreamState(info);
  }

  /**
   * Return a consumer on the server `host`, or on any if that is empty. JetStream chooses a random
   * server of the stream, so this takes several attempts.
   *
   * @param {string} subject
   * @param {string} host
   * @param {object} start
   */
  async createConsumer(subject, host, start) {
    /** @type {Record<string, unknown>} */
    const config = {
      ...(subject === ">" ? {} : { filter_subject: subject }),
      ...start,
      ack_policy: "none",
      inactive_threshold: (this.isGlancing ? GLANCE_MS : INACTIVE_MS) * NS_PER_MS,
      mem_storage: true, // so that it doesn't outlive a restart that loses messages
    };
    const replicas = [3, 5, 2, 4]; // for an account without the tier R1
    let problem = "no consumer was placed on the stream's leader";
    for (let attempt = 1; attempt <= CREATE_ATTEMPTS; attempt++) {
      try {
        const consumer = await this.#create({ ...config, name: `mnc-${uniqueName()}` });
        if (this.isGlancing || !host || !consumer.host || consumer.host === host) return consumer;
        this.release(consumer);
      } catch (error) {
        if (!(error instanceof ApiError)) throw error;
        problem = error.message;
        if (error.code === INACTIVE_TOO_LONG) {
          config.inactive_threshold = 0; // the stream's `consumer_limits` apply
        } else if ([NO_TIER, TOO_MANY_REPLICAS].includes(error.code) && replicas.length) {
          config.num_replicas = replicas.shift();
        } else if (error.code === TOO_MANY_CONSUMERS) {
          if (attempt >= ATTEMPTS_WITHOUT_SLOT) this.releaseAll();
          await sleep(SLOT_POLL_MS);
        } else if (isNotFound(error)) {
          break; // the stream existed a moment ago
        } else throw error;
      }
    }
    throw new UnavailableError(problem);
  }

  /** @param {Record<string, any>} config */
  async #create(config) {
    const consumer = new Consumer(this, config);
    this.#consumers.add(consumer); // so that it is released even if the answer is lost
    try {
      await consumer.create();
    } catch (error) {
      const wasRejected = error instanceof ApiError || error instanceof PermissionDeniedError;
      if (wasRejected) this.#consumers.delete(consumer);
      throw error;
    }
    return consumer;
  }

  /** @param {Consumer} consumer */
  has(consumer) {
    return this.#consumers.has(consumer);
  }

  /**
   * Make the server delete a consumer within a second. Shortening the consumer's life needs no
   * permission beyond the one to create it.
   *
   * @param {Consumer} consumer
   */
  release(consumer) {
    this.#consumers.delete(consumer);
    if (this.isGlancing) return;
    const config = { ...consumer.config, inactive_threshold: NS_PER_MS };
    const body = JSON.stringify({ stream_name: this.stream, config, action: "update" });
    const subject = `${this.prefix}.${consumer.createVerb}`;
    try {
      this.connection.publish(subject, body, { reply: newInbox(this.connection) });
    } catch {
      // The connection is closed, so the consumer has to time out.
    }
  }

  releaseAll() {
    for (const consumer of this.#consumers) this.release(consumer);
  }

  /**
   * Return the first message that a consumer with these settings delivers, or null.
   *
   * MSG.GET would be simpler, but its permission can't be limited to a subject.
   *
   * @param {string} subject
   * @param {string} leader
   * @param {object} start
   */
  async find(subject, leader, start) {
    const consumer = await this.createConsumer(subject, leader, start);
    const [message] = consumer.pending ? await consumer.pull(PULL_WAIT_MS, 1) : [null];
    this.release(consumer);
    if (message !== undefined) return message;
    throw new UnavailableError("a message was removed while it was being read");
  }

  /**
   * Return the headers of the first events from `seq` on.
   *
   * @param {string} subject
   * @param {number} seq
   */
  async sample(subject, seq) {
    const start = { deliver_policy: "by_start_sequence", opt_start_seq: seq, headers_only: true };
    const consumer = await this.createConsumer(subject, (await this.streamState()).leader, start);
    const events = consumer.pending ? await consumer.pull(PULL_WAIT_MS) : [];
    this.release(consumer);
    return events;
  }
}

/**
 * One subscription for all pulls from a durable consumer, which outlasts reconnects too.
 *
 * A cluster sends a message only after replicating its delivery, so several pulls can end before
 * their messages arrive. The connection runs callbacks in the order of arrival, so `deliver` has
 * taken a message before any request sees a later reply. An iterator wouldn't guarantee that.
 */
export class PullInbox {
  /** @type {{unsubscribe(): void} | undefined} */
  #subscription;
  /** @type {{subject: string, callback: Callback} | undefined} */
  #pull;
  #pulls = 0;
  #connection;
  #deliver;
  #prefix;

  /**
   * @param {NatsConnection} connection
   * @param {(reply: Reply) => void} deliver Takes each message, and must not throw.
   */
  constructor(connection, deliver) {
    this.#connection = connection;
    this.#deliver = deliver;
    this.#prefix = newInbox(connection);
    this.filter = `${this.#prefix}.*`;
  }

  /** Each pull has its own subject, because a status may trail an earlier pull. */
  nextSubject() {
    return `${this.#prefix}.${++this.#pulls}`;
  }

  /**
   * Show the current pull its status, and all messages: a message doesn't name its pull.
   *
   * @param {string} subject
   * @param {{callback: Callback}} options
   */
  subscribe(subject, { callback }) {
    this.#subscription ??= this.#connection.subscribe(this.filter, { callback: this.#receive });
    this.#pull = { subject, callback };
    return { unsubscribe: () => (this.#pull = undefined) };
  }

  /** @type {Callback} */
  #receive = (error, reply) => {
    if (error) return this.close(); // a denial, which the next pull runs into again
    if (reply.reply) this.#deliver(reply);
    if (reply.reply || reply.subject === this.#pull?.subject) this.#pull?.callback(null, reply);
  };

  close() {
    this.#subscription?.unsubscribe();
    this.#subscription = undefined;
  }
}

/** An ephemeral pull consumer without acknowledgements. Discard it after any error. */
export class Consumer {
  /** The name of the consumer's server, which is empty outside of a cluster. */
  host = "";
  /** The number of pending messages, as last reported by the server. */
  pending = 0;
  #delivered = 0;
  #maxBatch = PULL_MESSAGES;
  #maxBytes = MIN_PULL_BYTES;

  /**
   * @param {Api} api
   * @param {Record<string, any>} config
   */
  constructor(api, config) {
    this.api = api;
    this.config = config;
    const named = [config.name, config.filter_subject].filter((it) => it !== undefined);
    this.createVerb = ["CONSUMER.CREATE", api.stream, ...named].join(".");
  }

  async create() {
    const { api, config } = this;
    /** @type {ConsumerInfo} */
    const info = await api.request(this.createVerb, { stream_name: api.stream, config });
    this.host = info.cluster?.leader ?? "";
    this.pending = info.num_pending;
    this.#maxBatch = Math.min(PULL_MESSAGES, info.config.max_batch || Infinity);
  }

  /**
   * Return the pending messages, or wait up to `waitMs` for one. None were lost in transit.
   *
   * @param {number} waitMs
   * @param {number} [limit]
   * @returns {Promise<Message[]>}
   */
  async pull(waitMs, limit = Infinity) {
    const [werePending, beganMs] = [this.pending > 0, performance.now()];
    const batch = Math.max(1, Math.min(this.pending, this.#maxBatch, limit));
    let { messages, status } = await this.#request(batch, waitMs, this.#maxBytes);
    if (!messages.length && status.includes("MaxBytes")) {
      ({ messages } = await this.#request(1, waitMs, 0));
    }
    this.pending = messages.at(-1)?.info.pending ?? 0;
    // The pending messages were removed, or the server is slow.
    if (werePending && !messages.length) return this.pull(waitMs, limit);
    if (werePending) this.#pace(messages, performance.now() - beganMs);
    return messages;
  }

  /**
   * Return the messages of one pull, and the description of the status that ended it.
   *
   * @param {number} batch
   * @param {number} waitMs
   * @param {number} maxBytes
   */
  async #request(batch, waitMs, maxBytes) {
    const verb = `CONSUMER.MSG.NEXT.${this.api.stream}.${this.config.name}`;
    const request = { batch, max_bytes: maxBytes, expires: Math.round(waitMs * NS_PER_MS) };
    /** @type {Message[]} */
    const messages = [];
    let status = "";
    let deliveredBytes = 0;
    const receive = (/** @type {Reply} */ reply) => {
      if (!reply.reply) {
        // The server has ended the pull, and says how many messages it didn't send.
        status = reply.headers?.description ?? "";
        const unsent = Number(reply.headers?.get("Nats-Pending-Messages") || NaN);
        if (unsent + messages.length === batch) return true;
        throw new UnavailableError(status || "a pull was cut short");
      }
      const message = new Message(reply);
      if (message.info.deliverySequence !== ++this.#delivered) {
        throw new UnavailableError("messages from NATS were lost in transit and must be read again");
      }
      messages.push(message);
      deliveredBytes += sizeOf(reply);
      // No status follows if the messages have exactly `maxBytes`.
      return messages.length === batch || deliveredBytes === maxBytes;
    };
    for (const pausesMs = [20, 100]; ;) {
      try {
        await this.api.exchange(verb, request, receive, maxBytes ? 0 : LARGE_MESSAGE_MS);
        return { messages, status };
      } catch (error) {
        // A new consumer isn't known on every server at once.
        const isEarly = error instanceof NoRespondersError && !this.#delivered;
        if (!isEarly || !pausesMs.length) throw error;
        await sleep(pausesMs.shift());
      }
    }
  }

  /**
   * Size the next pull by the speed of the last one.
   *
   * @param {Message[]} messages
   * @param {number} tookMs
   */
  #pace(messages, tookMs) {
    const bytes = messages.reduce((sum, { data }) => sum + data.length + 256, 0); // with headers
    const fitting = Math.floor((bytes * PULL_MS) / Math.max(tookMs, PULL_MS / 4));
    const wanted = tookMs > PULL_MS ? fitting : Math.max(fitting, this.#maxBytes);
    this.#maxBytes = Math.min(Math.max(wanted, MIN_PULL_BYTES), MAX_PULL_BYTES);
  }
}

/** @type {WeakMap<NatsConnection, Set<(status: object) => void>>} */
const listenersByConnection = new WeakMap();

/**
 * Return the functions that receive a connection's status events. They share one iterator, because
 * an iterator of `status()` only ends with its connection.
 *
 * @param {NatsConnection} connection
 */
export function statusListeners(connection) {
  const known = listenersByConnection.get(connection);
  if (known) return known;
  /** @type {Set<(status: object) => void>} */
  const listeners = new Set();
  listenersByConnection.set(connection, listeners);
  const statuses = connection.status();
  (async () => {
    for await (const status of statuses) for (const listener of listeners) listener(status);
  })().catch(() => {}); // the next request reports that the connection is closed
  return listeners;
}

/** @param {any} connection With the options, which NatsConnection doesn't declare. */
const newInbox = (connection) => `${connection.options?.inboxPrefix ?? "_INBOX"}.${uniqueName()}`;
/** @param {any} reply With its size on the wire, which the type of a message doesn't declare. */
const sizeOf = (reply) => reply.size?.() ?? NaN;
const uniqueName = () => randomBytes(11).toString("hex");
