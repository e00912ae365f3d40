// Sets up the durable consumers that a worker's replicas share, and keeps them suitable.
//
// The first consumer has the worker's name, and its configuration fixes the start and the partitions
// for all replicas. A worker with partitions always starts after the last event that was published
// with other partitions. Once such an event lies after its start, it may miss changes, and has to end.
// A worker without partitions ends if an event since its creation was outside of its subject filter.
//
// A replica *rejoins*, with a new group, after `mnc workers` has asked it to leave, or if its consumers
// are gone. It then creates consumers only in a stream that is all new to it.

import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import { NS_PER_MS } from "../delivery.mjs";
import { UnavailableError, isNotFound, warn, workLost } from "../errors.mjs";
import { QUIET_MS } from "../follower.mjs";
import * as legacy from "../legacy.mjs";
import { covers, toName } from "../names.mjs";
import { Partitions, findPublication, isForeign, warnOfUnpublished } from "../publication.mjs";
import { Api } from "../session.mjs";
import { Consumer, PINNING, resized } from "./consumer.mjs";
import { Look } from "./look.mjs";
import { now } from "./waiting.mjs";

/** @import { DeliveredChange } from "../change.mjs" */
/** @import { Message, StreamState } from "../delivery.mjs" */
/** @import { Publication } from "../publication.mjs" */
/** @import { NatsConnection } from "../session.mjs" */
/** @import { ConsumerState } from "./consumer.mjs" */
/** @import { Options } from "./options.mjs" */

/** Outlasts the pulls that were sent before a consumer got its pin, which ignore the pin. */
const RESIZE_STEP_MS = 2000;
/** How often a replica that rejoins looks for a missing consumer: a restart can hide it. */
const MAX_ABSENCES = 5;
/** Tells `mnc workers repartition` which partitions the replicas accept. */
const ORDER_NOTE = "mnc.order";
/** `mnc` writes this time when it restores a worker whose backlog was lost with the stream. */
const LOST_NOTE = "mnc.lost";

/** A worker's consumers, and what was last read about its stream and its collections. */
export class Group {
  /** Known after `findStream`. */
  streamState = /** @type {StreamState} */ ({});
  /** An unpartitioned worker has one partition, whose pattern lists its filters with spaces. */
  partitions = new Partitions("", 1);
  /** The stream's end when the worker was created. What was removed before is not a loss. */
  preexistingSeq = 0;
  /** What the replica has to report about a lost stream after joining; empty if nothing. */
  streamLoss = "";
  /** @type {Map<string, Publication>} Of the named collections, as far as they have markers. */
  publications = new Map();
  /** @type {Map<string, Promise<Publication | null>>} */
  #lookedUp = new Map();
  /** @type {Publication[]} Those that have or had partitions by a field. */
  #keyed = [];
  #markersReadAt = { ms: 0, seq: 0 };
  #hasWarnedOfPartitions = false;
  #hasWarnedOfKey = false;
  #hasWaited = false;
  #absences = 0;
  #isRejoining;
  /** 0 for a start from now, until the stream has answered. */
  #startSeq;
  #options;
  #order;
  #stopping;

  /**
   * @param {NatsConnection} connection
   * @param {string} stream
   * @param {Options} options
   * @param {AbortSignal} stopping Ends the group's requests and pauses.
   * @param {Group} [previous] The replica's last group, if it rejoins.
   */
  constructor(connection, stream, options, stopping, previous) {
    this.connection = connection;
    this.stream = stream;
    this.name = options.name;
    this.ackWaitMs = options.ackWaitMs;
    this.consumers = [new Consumer(this.name)];
    /**
     * At the stream that had the worker's consumers, or else that the replica found first.
     *
     * @type {Look | undefined}
     */
    this.lastLook = previous?.lastLook;
    /** @type {string} As in the first consumer, when the replica last joined it. */
    this.restoredIn = previous?.restoredIn ?? "";
    this.#isRejoining = previous !== undefined;
    this.#startSeq = options.fromNow ? 0 : options.startSequence || 1;
    this.#options = options;
    this.#order = options.orderBy ? "custom" : "subject";
    this.#stopping = stopping;
  }

  /**
   * Each task needs an Api of its own, because a failure releases all of an Api's consumers.
   *
   * @param {AbortSignal} [signal]
   */
  newApi(signal, { isStreamKnown = true } = {}) {
    const api = new Api(this.connection, this.stream, {
      signal,
      apiPrefix: this.#options.apiPrefix,
    });
    api.isStreamKnown = isStreamKnown;
    return api;
  }

  /**
   * Run an action, and repeat it for as long as NATS is unavailable.
   *
   * @template T
   * @param {(api: Api) => Promise<T>} action
   */
  retry(action, signal = this.#stopping) {
    const api = this.newApi(signal);
    return api.retry(() => action(api));
  }

  /** How often to look at the stream and the consumers while nothing happens. */
  get intervalMs() {
    return Math.min(QUIET_MS, this.streamState.maxAgeMs / 5);
  }

  get #kinship() {
    return this.lastLook?.compare(this.streamState);
  }

  /**
   * Return the filters for reading events, spelled as the user's permissions have them.
   *
   * @param {number | string} partition
   */
  filters(partition = "*") {
    const pattern = this.partitions.filter(partition);
    const subject = this.publications.get(this.#options.selection.text)?.subject;
    if (!subject || subject.endsWith(">") || !pattern.endsWith(">")) return pattern.split(" ");
    const tokens = pattern.split(".").slice(0, -1);
    return [
      subject
        .split(".")
        .map((_, index) => tokens[index] ?? "*")
        .join("."),
    ];
  }

  /** @param {string} collection */
  async publicationOf(collection) {
    if (this.#options.selection.isSingle || !this.streamState.keepsReadMessages) {
      return this.publications.get(collection);
    }
    if (!this.#lookedUp.has(collection)) {
      const found = this.retry((api) => findPublication(api, toName(collection)));
      this.#lookedUp.set(collection, found);
    }
    return this.#lookedUp.get(collection);
  }

  /**
   * Say whether the filter of a single collection has matched another one's change.
   *
   * @param {DeliveredChange} change
   */
  isForeign(change) {
    const known = this.publications.get(this.#options.selection.text);
    return !!known && isForeign(known, change);
  }

  /**
   * Return false if an event, or one since the start, has other partitions or subjects.
   *
   * @param {Message} event
   */
  admits(event) {
    if (this.partitions.count > 1) {
      const othersSeq = Number(event.headers?.get("Mnc-Other-Partitions") || 0);
      return othersSeq < this.#startSeq && this.partitions.fit(event);
    }
    const othersSeq = Number(event.headers?.get("Mnc-Other-Subjects") || 0);
    if (othersSeq <= this.preexistingSeq || othersSeq < this.#startSeq) return true;
    // `mnc workers repartition` can't read again what a stream removes after its delivery.
    return this.partitions.pattern === `${this.stream}.>` || !this.streamState.keepsReadMessages;
  }

  /**
   * Say whether an event could be overtaken, because it has another order key or none.
   *
   * @param {Message} event
   */
  lacksKey({ subject, headers }) {
    if (this.#options.concurrency === 1) return false;
    return this.#keyed.some((it) => {
      const field = it.partitions?.field || this.#lostKey(it);
      if (!field || field === headers?.get("Mnc-Key-Field")) return false;
      // A former subject doesn't show which of the collections the event belongs to.
      return covers(it.subject, subject) || !this.filters().some((own) => covers(own, subject));
    });
  }

  /**
   * Return the field by which this worker ordered, if the subject no longer has any.
   *
   * @param {Publication} known
   */
  #lostKey({ partitions, history }) {
    if (!history || partitions?.field) return "";
    return this.#startSeq <= history.keyedUntilSeq ? history.keyedField : "";
  }

  /**
   * Return how far an idle consumer has got, and the last event that it must have delivered.
   *
   * A marker can be older than the stream's state, so only the marker applies if there is one.
   */
  ends() {
    const known = this.partitions.count === 1 ? [...this.publications.values()] : [];
    const eventSeq = Math.max(0, ...known.map((it) => it.link.previous));
    const hasLinks = eventSeq && this.streamState.hasMarkers;
    return { endSeq: hasLinks ? eventSeq : this.streamState.lastSeq, eventSeq };
  }

  // --- joining -----------------------------------------------------------------------------------

  /** Throw if the stream is missing, unless the worker is to wait for it. */
  async findStream() {
    const api = this.newApi(this.#stopping, { isStreamKnown: false });
    try {
      await api.retry(() => this.#describe(api));
    } catch (/** @type {any} */ error) {
      if (!isNotFound(error)) throw error;
      if (!this.#options.waitForStream && !this.#isRejoining) {
        error.message += `: start mnc to create ${this.stream}, or set \`waitForStream\``;
        Error.captureStackTrace(error); // the stack has a copy of the message
        throw error;
      }
      this.#startSeq ||= 1; // all that a later stream has is new
      await this.retry((api) => this.#describe(api));
    }
  }

  /** Wait for the collection, create the consumers that don't exist, and return them all. */
  async join() {
    const { selection } = this.#options;
    let states = await this.retry((api) => this.#tryJoin(api));
    if (!states) warnOfUnpublished(this.stream, selection.text);
    while (!states) {
      await sleep(1000, null, { signal: this.#stopping }); // nothing announces the collection
      await this.retry((api) => this.#describe(api));
      states = await this.retry((api) => this.#tryJoin(api));
    }
    this.streamLoss = this.#describeStreamLoss(states);
    this.restoredIn = states[0].restoredIn;
    this.lastLook = new Look(this.streamState);
    for (const [number, state] of states.entries()) {
      this.consumers[number].generation = state.generation;
    }
    if (states[0].config.inactive_threshold) {
      warn(
        `NATS deletes the progress of the worker ${this.name} while no replica runs: remove ` +
          "inactive_threshold from its consumers and from the stream's consumer_limits",
      );
    }
    if (!selection.isSingle && this.streamState.hasMarkers) {
      for (const name of selection.names) {
        if (!this.publications.has(name)) warnOfUnpublished(this.stream, name);
      }
    }
    return states;
  }

  /** @param {ConsumerState[]} states */
  #describeStreamLoss(states) {
    const since = states[0].metadata[LOST_NOTE];
    // A replica reports before its first pull, so after a delivery, the loss is known.
    if (since && !states.some((state) => state.consumerSeq)) {
      return `the stream was recreated, and the unhandled changes since ${since} are gone`;
    }
    if (this.#isRejoining && this.#isInNewStream(states[0])) {
      return "the stream was recreated, so it is read from its start";
    }
    return "";
  }

  /**
   * Return whether a stream without the former one's messages has replaced that stream.
   *
   * The kinship alone can miss that. A replica that is busy or frozen during the replacement gets
   * its next delivery from the restored consumer, and counts it as a look at the former stream.
   * The new stream then looks like a copy, but `mnc` restores no consumer in a copy.
   *
   * @param {ConsumerState} first
   */
  #isInNewStream(first) {
    const isNewlyRestored = first.restoredIn > this.restoredIn; // such times sort as text
    return isNewlyRestored || this.#kinship === "new";
  }

  /** @param {Api} api */
  async #describe(api) {
    const state = await api.streamState();
    api.isStreamKnown = true;
    this.lastLook ??= new Look(state);
    this.#startSeq ||= state.lastSeq + 1;
    this.#remember(state, await this.#readMarkers(api, state));
  }

  /**
   * @param {Api} api
   * @param {StreamState} state
   */
  async #readMarkers(api, state) {
    const publications = new Map();
    // In a work queue, reading a marker would remove it.
    for (const name of state.keepsReadMessages ? this.#options.selection.names : []) {
      const found = await findPublication(api, toName(name));
      if (found) publications.set(name, found);
    }
    return publications;
  }

  /**
   * @param {StreamState} state
   * @param {Map<string, Publication>} publications
   */
  #remember(state, publications) {
    this.#keyed = [...publications.values()].filter(
      (it) => it.partitions?.field || it.history?.keyedField,
    );
    this.#markersReadAt = { ms: now(), seq: state.lastSeq };
    this.streamState = state;
    this.publications = publications;
    this.#lookedUp.clear();
  }

  /** @param {Api} api */
  async #tryJoin(api) {
    if (this.#options.maxAckPending > 1 && !this.streamState.hasPinning) {
      throw new Error(
        "`concurrency`, `batchSize` and `window` need nats-server 2.11 or newer: upgrade the " +
          "server, or remove these options",
      );
    }
    const first = (await this.consumers[0].find(api)) ?? (await this.#createFirst(api));
    if (!first) return null;
    this.#waitForCommand(first);
    if (this.#hasWaited) await this.#describe(api);
    const {
      "mnc.filter": pattern = "",
      "mnc.count": count = 1,
      "mnc.floor": preexistingSeq,
    } = first.metadata;
    this.partitions = new Partitions(pattern, Number(count), first.metadata["mnc.field"]);
    this.#checkFit(first.metadata);
    this.preexistingSeq = Number(preexistingSeq ?? (first.consumerSeq ? 0 : this.streamState.lastSeq));
    this.#startSeq = first.config.opt_start_seq ?? 1;
    await this.#passRemovedEvents(api);
    this.ackWaitMs = (first.config.ack_wait ?? 0) / NS_PER_MS;
    const states = [];
    for (let number = 0; number < this.partitions.count; number++) {
      states.push(await this.#joinPartition(api, number, first));
    }
    await this.#checkSubjects(api);
    await this.consumers[0].note(api, ORDER_NOTE, () => this.#order);
    return states;
  }

  /**
   * Move the start past other partitions from before the worker, if their events are gone.
   *
   * @param {Api} api
   */
  async #passRemovedEvents(api) {
    const known = this.publications.get(this.#options.selection.text);
    const othersSeq = known?.history?.othersUntilSeq ?? 0;
    if (!known || othersSeq < this.#startSeq || othersSeq > this.preexistingSeq) return;
    const first = await firstAfter(api, known.subject, this.#startSeq - 1);
    if (!first || first.seq > othersSeq) this.#startSeq = othersSeq + 1;
  }

  /**
   * Throw UnavailableError while only `mnc workers` or a deploy can let this replica work.
   *
   * @param {ConsumerState} state
   */
  #waitForCommand({ isRestarting, metadata, nowMs }) {
    const [{ text }, noted] = [this.#options.selection, metadata["mnc.collection"] ?? ""];
    // Lists without a common entry suggest two services that have chosen the same name.
    const isRelated =
      this.#isRejoining || noted.split(",").some((it) => text.split(",").includes(it));
    let problem;
    if (isRestarting) {
      problem = "waits for `mnc workers`: if that command was interrupted, repeat it";
    } else if (noted !== text && isRelated && metadata["mnc.worker"] === this.name) {
      problem =
        `reads ${noted}, so this replica stands by: deploy that list, or run ` +
        `\`mnc workers set-collections ${this.name} '${text}'\``;
    } else return;
    this.#hasWaited = true;
    this.lastLook?.extend(nowMs);
    throw new UnavailableError(`the worker ${this.name} ${problem}`);
  }

  /**
   * Throw unless this replica may create a consumer that is missing.
   *
   * @param {Consumer} consumer
   */
  #checkNotDeleted({ name }) {
    let problem;
    if (this.#kinship === "copy" && (this.#isRejoining || this.#hasWaited)) {
      problem =
        `the stream was replaced by a backup or a mirror that lacks the consumer ${name}: start ` +
        `the worker again, and run \`mnc workers restart ${this.name} --from TIME\` with the ` +
        "time up to which it had handled the changes";
    } else if (this.#kinship === "same" && this.#isRejoining) {
      problem = `the consumer ${name} was deleted`;
    } else return;
    throw ++this.#absences < MAX_ABSENCES ? new UnavailableError(problem) : workLost(problem);
  }

  /**
   * Throw if an operator has to adapt the worker to these options.
   *
   * @param {Record<string, string>} noted
   */
  #checkFit(noted) {
    const { text } = this.#options.selection;
    let problem;
    if (noted["mnc.worker"] === this.name && noted["mnc.collection"] !== text) {
      problem = `exists for another collection or list, ${noted["mnc.collection"]}`;
    } else if (this.partitions.count > 1 && this.#options.orderBy) {
      problem = "has partitions, across which `orderBy` can't keep an order";
      if (this.partitions.field) {
        problem =
          `orders by the field ${this.partitions.field}, so remove \`orderBy\`; that option ` +
          "can't be used while it has partitions";
      }
    } else return;
    throw new Error(
      `the worker ${this.name} ${problem}: to change that and keep its backlog, run ` +
        `\`mnc workers set-collections ${this.name} '${text}'\``,
    );
  }

  /**
   * Return null if the collection's subjects are still unknown.
   *
   * @param {Api} api
   */
  async #createFirst(api) {
    const second = await new Consumer(`${this.name}-1`).find(api);
    if (second?.metadata["mnc.worker"] === this.name) {
      const first = await this.consumers[0].find(api);
      if (first) return first; // another replica was faster
      this.#waitForCommand(second);
      throw new (this.#isRejoining ? UnavailableError : Error)(
        `the consumer ${this.name} was deleted, but not ${this.name}-1 and those of the other ` +
          "partitions, so only a part of the changes would be handled again: delete all of the " +
          "worker's consumers, or repeat an interrupted `mnc workers` command",
      );
    }
    if (this.#isRejoining || this.#hasWaited) await this.#describe(api);
    this.#checkNotDeleted(this.consumers[0]);
    if (this.#kinship === "new") this.#startSeq = 1; // also for a replica that was waiting to join
    this.preexistingSeq = this.streamState.lastSeq;
    if (this.#startSeq > this.preexistingSeq + 1) {
      throw new RangeError(`the start is beyond the stream's last sequence ${this.preexistingSeq}`);
    }
    await this.#passRemovedEvents(api);
    const partitions = await this.#choosePartitions(api);
    if (!partitions) return null;
    this.partitions = partitions;
    return this.consumers[0].create(api, this.#config(0));
  }

  /**
   * @param {Api} api
   * @param {number} number
   * @param {ConsumerState} first
   */
  async #joinPartition(api, number, first) {
    const consumer = (this.consumers[number] ??= new Consumer(`${this.name}-${number}`));
    const found = await consumer.find(api);
    if (!found) this.#checkNotDeleted(consumer);
    const state = found ?? (await consumer.create(api, this.#config(number)));
    if (!found && first.consumerSeq) {
      warn(`the consumer ${consumer.name} was deleted: its partition starts over`);
    }
    this.#waitForCommand(state);
    const isOrdered = state.isPinned || state.config.max_ack_pending === 1;
    const isOurs = Object.entries(this.#identity()).every(
      ([key, it]) => state.metadata[key] === it,
    );
    if (!isOurs || !isOrdered || state.config.max_deliver > 0) {
      throw new Error(
        `the consumer ${consumer.name} exists for another collection or with other settings: ` +
          "give the worker another name, or delete that consumer",
      );
    }
    return state;
  }

  /** @param {Api} api */
  async #choosePartitions(api) {
    const { selection } = this.#options;
    const defaults = selection.names.map((it) => `${this.stream}.${toName(it)}.>`);
    if (!this.streamState.keepsReadMessages) {
      if (!selection.hasGlobs) return new Partitions(defaults.join(" "), 1);
      throw new Error("in a work queue, a glob would take others' changes: list the names");
    }
    if (!selection.isSingle) {
      const isKnown = !selection.hasGlobs && this.publications.size === defaults.length;
      const found = [...new Set(Array.from(this.publications.values(), (it) => it.subject))];
      const subjects = found.filter((it) => !found.some((by) => by !== it && covers(by, it)));
      return new Partitions(isKnown ? subjects.sort().join(" ") : `${this.stream}.>`, 1);
    }
    const known = this.publications.get(selection.text);
    if (!known) {
      return (await api.sample(defaults[0], 1)).length ? new Partitions(defaults[0], 1) : null;
    }
    const { subject, partitions } = known;
    if (partitions && !this.#options.orderBy && this.#followsOthers(known)) {
      const isConfirmed = await legacy.unrecordedEventsFit(api, known, partitions, this.#startSeq);
      if (isConfirmed) return partitions;
    }
    return new Partitions(subject, 1);
  }

  /**
   * Say whether the worker starts after all events known to have other partitions.
   *
   * @param {Publication} known
   */
  #followsOthers({ history }) {
    return !history || this.#startSeq > history.othersUntilSeq;
  }

  #identity() {
    return {
      "mnc.worker": this.name,
      "mnc.collection": this.#options.selection.text,
      "mnc.filter": this.partitions.pattern,
      "mnc.count": String(this.partitions.count),
      ...(this.partitions.field ? { "mnc.field": this.partitions.field } : {}),
    };
  }

  /** @param {number} number */
  #config(number) {
    const [own, window] = [this.partitions, this.#options.maxAckPending];
    const filters = own.count > 1 ? [own.filter(number), own.drops] : own.pattern.split(" ");
    const notes = { "mnc.floor": String(this.preexistingSeq), [ORDER_NOTE]: this.#order };
    return {
      ack_policy: "explicit",
      ack_wait: Math.round(this.ackWaitMs * NS_PER_MS),
      max_ack_pending: window,
      metadata: { ...this.#identity(), ...notes },
      ...(window > 1 ? PINNING : {}),
      ...(this.#startSeq === 1 ? {} : startingAt(this.#startSeq)),
      ...(filters.length > 1 ? { filter_subjects: filters } : { filter_subject: filters[0] }),
    };
  }

  // --- watching ----------------------------------------------------------------------------------

  /** Apply this replica's window. Throws ChangesLostError once the subjects have changed. */
  async watch() {
    const resize = () => this.retry((api) => this.#resize(api));
    for (;;) {
      if (await resize()) await resize(); // the pin and the size
      await sleep(this.intervalMs, null, { signal: this.#stopping });
      const isSame = this.streamState.isClustered && (await this.retry((api) => this.#glance(api)));
      if (!isSame) await this.retry((api) => this.#describe(api));
      await this.retry((api) => this.consumers[0].read(api)); // never returns in a recreated stream
      this.lastLook = new Look(this.streamState);
      await this.retry((api) => this.#checkSubjects(api));
    }
  }

  /**
   * Work like #describe, but spare a cluster's Raft log. Returns false if settings differ: only the
   * stream's leader can say whether they have really changed.
   *
   * @param {Api} api
   */
  async #glance(api) {
    const state = (this.streamState = await api.streamState());
    const isDue = now() >= this.#markersReadAt.ms + 1.5 * this.intervalMs;
    if (!isDue || state.lastSeq === this.#markersReadAt.seq) return true;
    api.isGlancing = true;
    const found = await this.#readMarkers(api, state);
    const isSame = isDeepStrictEqual(settingsIn(found), settingsIn(this.publications));
    if (isSame) this.#remember(state, found);
    return isSame;
  }

  /**
   * Take one step towards the window. Returns false if there was none to take.
   *
   * @param {Api} api
   */
  async #resize(api) {
    const step = (/** @type {ConsumerState} */ it) => resized(this.#options.maxAckPending, it);
    const states = [];
    for (const consumer of this.consumers) states.push(await consumer.read(api));
    if (states.every((it) => isDeepStrictEqual(step(it), it.config))) return false;
    // Another replica may just have taken the last step.
    await sleep(RESIZE_STEP_MS, null, { signal: this.#stopping });
    for (const [number, { isPinned }] of states.entries()) {
      const consumer = this.consumers[number];
      await consumer.update(api, (it) => (it.isPinned === isPinned ? step(it) : it.config));
    }
    return true;
  }

  /** @param {Api} api */
  async #checkSubjects(api) {
    const own = this.partitions;
    for (const known of this.publications.values()) {
      const { subject, partitions, history } = known;
      let isSame;
      if (own.count === 1) {
        isSame = this.#options.selection.isSingle
          ? own.pattern === subject
          : own.pattern.split(" ").some((it) => covers(it, subject));
        if (partitions && partitions.count > 1) this.#warnOfUnusedPartitions(partitions);
        this.#warnOfLostKey(known);
      } else if (partitions || history) {
        isSame = isDeepStrictEqual(partitions, own) && this.#followsOthers(known);
      } else {
        isSame = await legacy.latestEventsFit(api, known, own, this.#startSeq);
      }
      if (!isSame) throw this.subjectsChanged();
    }
  }

  /** @param {Partitions} partitions */
  #warnOfUnusedPartitions({ field }) {
    if (this.#hasWarnedOfPartitions) return;
    this.#hasWarnedOfPartitions = true;
    if (field && this.#options.selection.isSingle) {
      warn(
        `only one replica of the worker ${this.name} works at a time, because it doesn't use the ` +
          "present partitions: see docs/partitions.md#when-a-worker-ignores-partitions",
      );
    } else if (this.#options.changesAtOnce === 1) {
      warn(
        `the worker ${this.name} handles one change at a time, because it started before the ` +
          "present partitions or has several collections: set `concurrency`",
      );
    }
  }

  /** @param {Publication} known */
  #warnOfLostKey(known) {
    const [{ concurrency, orderBy }, field] = [this.#options, this.#lostKey(known)];
    if (concurrency === 1 || orderBy || !field || this.#hasWarnedOfKey) return;
    this.#hasWarnedOfKey = true;
    warn(
      `the worker ${this.name} handles one message at a time, because NATS_SUBJECT no longer has ` +
        `its order key ${field}: see docs/partitions.md#when-the-key-leaves-the-subject`,
    );
  }

  subjectsChanged() {
    return workLost(
      `NATS_SUBJECT has changed, so the worker ${this.name} misses changes until you ` +
        "run `mnc workers repartition` and start it again",
    );
  }
}

/** @param {Map<string, Publication>} publications */
const settingsIn = (publications) =>
  Array.from(publications, ([name, it]) => ({ ...it, name, link: null }));

/** @param {number} seq */
const startingAt = (seq) => ({ deliver_policy: "by_start_sequence", opt_start_seq: seq });

/**
 * Return the headers of the first event after `seq`, or null.
 *
 * @param {Api} api
 * @param {string} subject
 * @param {number} seq
 */
export async function firstAfter(api, subject, seq) {
  const { leader } = await api.streamState();
  return api.find(subject, leader, { ...startingAt(seq + 1), headers_only: true });
}
