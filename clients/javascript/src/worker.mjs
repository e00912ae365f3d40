// Workers, which share a collection's changes among the replicas of a service.
//
// Each partition has a durable consumer with `max_ack_pending: 1`, from which every replica pulls.
// So JetStream keeps the order, shares the work and times the retries. The first consumer has the
// worker's name, and its configuration fixes the start and the partitions for all replicas.
//
// An event of the whole collection, such as a drop, reaches every partition's consumer, and is a
// barrier: partition 0 handles it once all others have received it, and they wait for that.
//
// This is a port of the Python client's workers.

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { decode, noDocument } from "./decoding.mjs";
import { Message, NS_PER_MS, toMs } from "./delivery.mjs";
import {
  CONSUMER_EXISTS,
  ChangesLostError,
  NO_CONSUMER,
  UnavailableError,
  hasCode,
  warn,
} from "./errors.mjs";
import { QUIET_MS } from "./follower.mjs";
import { checkStreamName, covers, toName } from "./names.mjs";
import { Partitions, findPublication, warnOfUnpublished } from "./publication.mjs";
import { Api, PULL_WAIT_MS } from "./session.mjs";

/** @import { ConsumerInfo } from "@nats-io/jetstream" */
/** @import { Change } from "./change.mjs" */
/** @import { StreamState } from "./delivery.mjs" */
/** @import { Publication } from "./publication.mjs" */
/** @import { NatsConnection } from "./session.mjs" */

const [ACK, NAK, IN_PROGRESS] = ["+ACK", "-NAK", "+WPI"];
const WORK_OPTIONS = [
  "signal",
  "fromNow",
  "startSequence",
  "retryDelayMs",
  "maxAttempts",
  "onGiveUp",
  "acceptUnreadable",
  "ackWaitMs",
  "apiPrefix",
];
const MAX_DOUBLINGS = 6;
/** A consumer counts as deleted once it is missing so often in a row: a restart can hide it. */
const MAX_ABSENCES = 8;

/**
 * `fromNow`, `startSequence` and `ackWaitMs` only apply when the worker's name is first used.
 *
 * @template [Document=Record<string, unknown>]
 * @typedef {object} WorkOptions
 * @property {AbortSignal} [signal] Makes `work` return once the running handlers have finished.
 * @property {boolean} [fromNow] Skip the changes that the stream already has.
 * @property {number} [startSequence] Skip the changes before this stream sequence number.
 * @property {number} [retryDelayMs] The first backoff, by default 1,000. It doubles up to six times.
 * @property {number} [maxAttempts] After so many attempts, `work` throws the handler's error, and
 *   the change stays. The default is unlimited.
 * @property {(change: Change<Document>, error: unknown) => unknown} [onGiveUp] Called after
 *   `maxAttempts` instead. If it returns, the change is skipped.
 * @property {boolean} [acceptUnreadable] Pass `unreadable` changes to the handler, instead of
 *   counting them as failures.
 * @property {number} [ackWaitMs] When a crashed replica's change comes again, by default 30,000.
 * @property {string} [apiPrefix] For another JetStream domain or account, such as `$JS.hub.API`.
 */

/**
 * Call `handler` at least once for each change, on one of the replicas that use `name`.
 *
 * A document's changes are handled in order, and partitions in parallel. A change is acknowledged
 * when the handler's promise resolves, and retried with backoff if it rejects.
 *
 * Throws ChangesLostError and PermissionDeniedError, and other errors for a name that is taken or a
 * missing stream. Waits while NATS is unavailable.
 *
 * @template [Document=Record<string, unknown>]
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string} collection
 * @param {string} name
 * @param {(change: Change<Document>) => unknown} handler
 * @param {WorkOptions<Document>} [options]
 * @returns {Promise<void>}
 */
export async function work(connection, stream, collection, name, handler, options = {}) {
  const { signal, maxAttempts = 0, startSequence = 0 } = options;
  const { retryDelayMs = 1000, ackWaitMs = 30_000 } = options;
  checkStreamName(stream);
  if (!collection || typeof handler !== "function") {
    throw new TypeError("a worker needs a collection and a handler");
  }
  if (!/^[\w-]{1,200}$/.test(name ?? "")) {
    throw new TypeError(`"${name}" is not a worker's name: use letters, digits, - and _`);
  }
  const unknown = Object.keys(options).find((option) => !WORK_OPTIONS.includes(option));
  if (unknown) throw new TypeError(`"${unknown}" is not an option: use ${WORK_OPTIONS.join(", ")}`);
  if (options.fromNow && startSequence) {
    throw new TypeError("`fromNow` and `startSequence` exclude each other");
  }
  if (options.onGiveUp && !maxAttempts) throw new TypeError("`onGiveUp` needs `maxAttempts`");
  if (!(ackWaitMs >= 1000 && retryDelayMs > 0 && maxAttempts >= 0 && startSequence >= 0)) {
    throw new RangeError(
      "`ackWaitMs` must be at least 1000, `retryDelayMs` positive, and no number negative",
    );
  }
  if (signal?.aborted) return;
  const stopping = new AbortController();
  setMaxListeners(0, stopping.signal); // each partition may listen
  const api = new Api(connection, stream, { ...options, signal: stopping.signal });
  const startSeq = options.fromNow ? 0 : startSequence || 1;
  const group = new Group(api, collection, name, startSeq, ackWaitMs);
  const stop = () => stopping.abort();
  signal?.addEventListener("abort", stop);
  try {
    await new Worker(group, handler, { ...options, retryDelayMs }, stopping).run();
  } finally {
    signal?.removeEventListener("abort", stop);
  }
}

/** @param {string} problem */
const workLost = (problem) => new ChangesLostError(`${problem}: see docs/workers.md#lost-changes`);

/** The durable consumers that a worker's replicas share. */
class Group {
  /** An unpartitioned worker has one partition, whose pattern is the collection's filter. */
  partitions = new Partitions("", 1);
  /** @type {Publication | null} */
  publication = null;
  maxAgeMs = Infinity;

  /**
   * @param {Api} api
   * @param {string} collection
   * @param {string} name
   * @param {number} startSeq 0 for a start from now, until the stream has answered.
   * @param {number} ackWaitMs
   */
  constructor(api, collection, name, startSeq, ackWaitMs) {
    this.api = api;
    this.collection = collection;
    this.name = name;
    this.startSeq = startSeq;
    this.ackWaitMs = ackWaitMs;
  }

  /** @param {number} number */
  consumer(number) {
    return number ? `${this.name}-${number}` : this.name;
  }

  /**
   * @param {Api} api
   * @param {number} number
   * @returns {Promise<ConsumerInfo>}
   */
  info(api, number) {
    return api.request(`CONSUMER.INFO.${api.stream}.${this.consumer(number)}`);
  }

  /** Wait for the collection, and create the consumers that don't exist. */
  async join() {
    for (let isFirst = true; !(await this.api.retry(() => this.#tryJoin())); isFirst = false) {
      if (isFirst) warnOfUnpublished(this.api.stream, this.collection);
      await sleep(1000);
    }
    if (this.partitions.count === 1 && this.publication?.partitions) {
      warn(
        `the worker ${this.name} handles one change at a time, because it started before the ` +
          "present partitions: see docs/workers.md#change-the-partitions",
      );
    }
  }

  /** Throw ChangesLostError once the consumers no longer match the collection's subjects. */
  async watch() {
    for (;;) {
      this.api.endOutage();
      await sleep(QUIET_MS, null, { signal: this.api.signal });
      await this.api.retry(() => this.#describe());
      await this.api.retry(() => this.#checkSubjects());
    }
  }

  async #describe() {
    const state = await this.api.streamState();
    this.api.isStreamKnown = true;
    this.startSeq ||= state.lastSeq + 1;
    this.maxAgeMs = state.maxAgeMs;
    // In other streams, reading the marker would remove it.
    if (state.keepsReadMessages) {
      this.publication = await findPublication(this.api, toName(this.collection));
    }
    return state;
  }

  async #tryJoin() {
    const state = await this.#describe();
    let first = await this.#find(0);
    if (!first) {
      if (this.startSeq > state.lastSeq + 1) {
        throw new RangeError(`the start is beyond the stream's last sequence ${state.lastSeq}`);
      }
      const partitions = await this.#choosePartitions(state);
      if (!partitions) return false;
      this.partitions = partitions;
      first = await this.#create(0);
    }
    const { "mnc.filter": pattern = "", "mnc.count": count = 1 } = first.metadata ?? {};
    this.partitions = new Partitions(pattern, Number(count));
    this.startSeq = first.opt_start_seq ?? 1;
    this.ackWaitMs = (first.ack_wait ?? 0) / NS_PER_MS;
    const metadata = Object.entries(this.#metadata());
    for (let number = 0; number < this.partitions.count; number++) {
      const config = (await this.#find(number)) ?? (await this.#create(number));
      const isOurs = metadata.every(([key, value]) => config.metadata?.[key] === value);
      if (!isOurs || config.max_ack_pending !== 1 || Number(config.max_deliver) > 0) {
        throw new Error(
          `the consumer ${this.consumer(number)} exists for another collection or with other ` +
            "settings: give the worker another name, or delete that consumer",
        );
      }
    }
    await this.#checkSubjects();
    if (first.inactive_threshold) {
      warn(
        `NATS deletes the progress of the worker ${this.name} while no replica runs: remove ` +
          "inactive_threshold from its consumers and from the stream's consumer_limits",
      );
    }
    return true;
  }

  /**
   * Return the partitions for new consumers, or null if the subjects are still unknown.
   *
   * @param {StreamState} state
   */
  async #choosePartitions(state) {
    if (!this.publication) {
      const subject = `${this.api.stream}.${toName(this.collection)}.>`;
      const isUnknown = state.keepsReadMessages && !(await this.#sample(subject, 1)).length;
      return isUnknown ? null : new Partitions(subject, 1);
    }
    const { subject, partitions } = this.publication;
    if (partitions) {
      const events = await this.#sample(subject, this.startSeq);
      if (events.every((event) => partitions.fit(event))) return partitions;
    }
    return new Partitions(subject, 1);
  }

  /**
   * Return the headers of the first events from `seq` on.
   *
   * @param {string} subject
   * @param {number} seq
   */
  async #sample(subject, seq) {
    const { api } = this;
    const start = { deliver_policy: "by_start_sequence", opt_start_seq: seq, headers_only: true };
    const consumer = await api.createConsumer(subject, (await api.streamState()).leader, start);
    const events = consumer.pending ? await consumer.pull(PULL_WAIT_MS) : [];
    api.release(consumer);
    return events;
  }

  async #checkSubjects() {
    if (!this.publication) return;
    const [{ subject, partitions, link }, own] = [this.publication, this.partitions];
    let isSame;
    if (own.count === 1) isSame = subject === own.pattern;
    else if (partitions)
      isSame = partitions.pattern === own.pattern && partitions.count === own.count;
    else {
      // The partitions were removed, or mnc was rolled back and doesn't name them.
      const events = await this.#sample(subject, Math.max(link.previous, this.startSeq));
      isSame = events.every((event) => own.fit(event));
    }
    if (!isSame) throw this.subjectsChanged();
  }

  subjectsChanged() {
    return workLost(`NATS_SUBJECT has changed, so the worker ${this.name} misses changes`);
  }

  #metadata() {
    return {
      "mnc.worker": this.name,
      "mnc.collection": this.collection,
      "mnc.filter": this.partitions.pattern,
      "mnc.count": String(this.partitions.count),
    };
  }

  /**
   * Return a consumer's configuration, or null if it doesn't exist.
   *
   * @param {number} number
   */
  async #find(number) {
    try {
      return (await this.info(this.api, number)).config;
    } catch (error) {
      if (hasCode(error, NO_CONSUMER)) return null;
      throw error;
    }
  }

  /**
   * @param {number} number
   * @returns {Promise<ConsumerInfo["config"]>}
   */
  async #create(number) {
    const { api, partitions, startSeq } = this;
    let verb = `CONSUMER.CREATE.${api.stream}.${this.consumer(number)}`;
    /** @type {Record<string, unknown>} */
    const config = {
      durable_name: this.consumer(number),
      ack_policy: "explicit",
      ack_wait: Math.round(this.ackWaitMs * NS_PER_MS),
      max_ack_pending: 1,
      metadata: this.#metadata(),
      ...(startSeq === 1 ? {} : { deliver_policy: "by_start_sequence", opt_start_seq: startSeq }),
    };
    if (partitions.count === 1) {
      config.filter_subject = partitions.pattern;
      verb += `.${partitions.pattern}`;
    } else config.filter_subjects = [partitions.filter(number), partitions.drops];
    try {
      const request = { stream_name: api.stream, config, action: "create" };
      return (await api.request(verb, request)).config;
    } catch (error) {
      if (!hasCode(error, CONSUMER_EXISTS)) throw error;
      throw new UnavailableError("another replica has created the consumer");
    }
  }
}

/** One replica. The first error stops all of its partitions gracefully. */
class Worker {
  /** @type {unknown[]} */
  #errors = [];

  /**
   * @param {Group} group
   * @param {(change: Change<any>) => unknown} handler
   * @param {WorkOptions<any> & {retryDelayMs: number}} options
   * @param {AbortController} stopping
   */
  constructor(group, handler, options, stopping) {
    this.group = group;
    this.handler = handler;
    this.options = options;
    this.stopping = stopping;
  }

  get isStopping() {
    return this.stopping.signal.aborted;
  }

  async run() {
    await this.#guard(this.group.join());
    if (!this.isStopping) {
      const length = this.group.partitions.count;
      const jobs = Array.from({ length }, (_, number) => new Partition(this, number).run());
      await Promise.all([...jobs, this.group.watch()].map((job) => this.#guard(job)));
    }
    if (this.#errors.length) throw this.#errors[0];
  }

  /** @param {Promise<void>} job */
  #guard(job) {
    return job.catch((error) => error.name === "AbortError" || this.#fail(error));
  }

  /** @param {unknown} error */
  #fail(error) {
    this.#errors.push(error);
    this.stopping.abort();
  }

  /**
   * Make one attempt, and return the answer for JetStream.
   *
   * @param {Message} message
   */
  async handle(message) {
    const { group, handler, options } = this;
    let change;
    try {
      change = await decode(group.api.connection, message, {
        ...options,
        signal: group.api.signal,
      });
    } catch (error) {
      if (this.isStopping) return NAK;
      throw error;
    }
    if (change.action === "none" && "key" in change && group.publication?.omitsDocuments) {
      Object.assign(change, { action: "unreadable", error: noDocument(message) });
    }
    if (change.action === "unreadable" && !options.acceptUnreadable) {
      return this.#failed(
        change,
        change.error,
        "; `acceptUnreadable` would pass it to the handler",
      );
    }
    try {
      await handler(change);
      return ACK;
    } catch (error) {
      return this.#failed(change, error);
    }
  }

  /**
   * @param {Change<any>} change
   * @param {unknown} error
   */
  async #failed(change, error, hint = "") {
    const { maxAttempts, onGiveUp, retryDelayMs } = this.options;
    const { attempt, sequence } = change;
    warn(
      `attempt ${attempt} of the worker ${this.group.name} at message ${sequence} failed${hint}: ` +
        (error instanceof Error ? error.stack : inspect(error)),
    );
    if (maxAttempts && attempt >= maxAttempts) {
      try {
        if (!onGiveUp) throw error;
        await onGiveUp(change, error);
        return ACK;
      } catch (error) {
        this.#fail(error);
      }
    }
    const delayMs = retryDelayMs * 2 ** Math.min(attempt - 1, MAX_DOUBLINGS);
    // JetStream counts an expired message as acknowledged, so nobody else would notice.
    if (Date.now() + delayMs + 1000 - toMs(change.message.timestampNanos) >= this.group.maxAgeMs) {
      this.#fail(workLost(`message ${sequence} expires before its next attempt`));
    }
    return `${NAK} {"delay":${Math.round(delayMs * NS_PER_MS)}}`;
  }
}

/** Pulls, handles and answers one message after the other. An outage repeats only one step. */
class Partition {
  /** @type {Message | null} */
  #held = null;
  /** The answer to the held message; empty until that has been handled. */
  #answer = "";
  #answeredAtMs = 0;
  /** Until then, JetStream certainly hasn't given the held message to another replica. */
  #ownedUntilMs = 0;
  /** Identifies the last message that needs no other attempt. */
  #finished = "";
  #absences = 0;

  /**
   * @param {Worker} worker
   * @param {number} number
   */
  constructor(worker, number) {
    const { connection, stream, prefix } = worker.group.api;
    this.worker = worker;
    this.group = worker.group;
    this.number = number;
    // Without the signal, because a shutdown still has to acknowledge.
    this.api = new Api(connection, stream, { apiPrefix: prefix });
    this.api.isStreamKnown = true;
  }

  async run() {
    const reporting = setInterval(() => this.#reportProgress(), this.group.ackWaitMs / 5);
    try {
      await this.api.retry(async () => {
        this.#ownedUntilMs = 0;
        if (!this.#isDone()) await this.#checkConsumer();
        while (!this.#isDone()) {
          await this.#step();
          this.api.endOutage();
        }
      });
    } finally {
      clearInterval(reporting);
    }
  }

  #isDone() {
    const isRecent = performance.now() < this.#answeredAtMs + this.group.ackWaitMs;
    return this.worker.isStopping && !(this.#answer && isRecent);
  }

  #reportProgress() {
    if (!this.#held || this.#answer) return; // after a NAK, it would replace the delay
    try {
      this.api.connection.publish(this.#held.reply, IN_PROGRESS);
    } catch {
      // The next request reports that the connection is closed.
    }
  }

  async #checkConsumer() {
    try {
      await this.group.info(this.api, this.number);
      this.#absences = 0;
    } catch (error) {
      if (!hasCode(error, NO_CONSUMER) || ++this.#absences < MAX_ABSENCES) throw error;
      throw workLost(`the consumer ${this.group.consumer(this.number)} or its stream was deleted`);
    }
  }

  async #step() {
    const held = (this.#held ??= await this.#pull());
    if (!held) return;
    if (!this.#answer) {
      const identity = `${held.seq}@${held.timestampNanos}`;
      this.#answer = identity === this.#finished ? ACK : await this.#process(held);
      this.#answeredAtMs = performance.now();
      if (this.#answer === ACK) this.#finished = identity;
    }
    // A late acknowledgement would release the next change while another replica repeats this.
    if (performance.now() < this.#ownedUntilMs || (await this.#owns(held))) {
      await this.api.send(held.reply, this.#answer, () => true);
    } else if (this.#answer === ACK) {
      warn(
        `message ${held.seq} of the worker ${this.group.name} may be handled twice: NATS was ` +
          "unreachable, or the process stalled for longer than the consumer's ack_wait",
      );
    }
    [this.#held, this.#answer] = [null, ""];
  }

  /**
   * Wait a second for a message. A shutdown awaits the pull, so that none is stranded.
   *
   * @returns {Promise<Message | null>}
   */
  async #pull() {
    const verb = `CONSUMER.MSG.NEXT.${this.api.stream}.${this.group.consumer(this.number)}`;
    this.#ownedUntilMs = performance.now() + this.group.ackWaitMs / 2;
    let message = null;
    await this.api.exchange(verb, { batch: 1, expires: PULL_WAIT_MS * NS_PER_MS }, (reply) => {
      if (reply.reply) message = new Message(reply);
      else if (reply.headers?.code !== 408) throw new UnavailableError(reply.headers?.description);
      return true;
    });
    return message;
  }

  /** @param {Message} held */
  async #process(held) {
    const { partitions } = this.group;
    if (held.headers?.has("Nats-Marker-Reason")) return ACK;
    if (!partitions.fit(held)) throw this.group.subjectsChanged();
    if (partitions.count > 1 && covers(partitions.drops, held.subject)) {
      if (!(await this.#passBarrier(held))) return NAK;
      if (this.number) return ACK;
    }
    return this.worker.handle(held);
  }

  /**
   * Wait for the other partitions. Returns false at a shutdown, or if the message is gone.
   *
   * @param {Message} held
   */
  async #passBarrier(held) {
    const [first, end] = this.number ? [0, 1] : [1, this.group.partitions.count];
    for (let other = first, pauseMs = 20; other < end;) {
      const { delivered, num_ack_pending } = await this.group.info(this.api, other);
      const isBusy = other === 0 && num_ack_pending > 0;
      if (delivered.stream_seq >= held.seq + Number(isBusy)) other++;
      else if (this.worker.isStopping || !(await this.#owns(held))) return false;
      else await sleep((pauseMs = Math.min(2 * pauseMs, 1000)));
    }
    return this.#owns(held);
  }

  /**
   * Say whether the held message is still pending, and wasn't delivered again.
   *
   * @param {Message} held
   */
  async #owns(held) {
    const { delivered, num_ack_pending } = await this.group.info(this.api, this.number);
    return delivered.consumer_seq === held.info.deliverySequence && num_ack_pending > 0;
  }
}
