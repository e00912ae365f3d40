// Follows a stream's messages in order.
//
// A follower reads in rounds: it pulls a batch, has the audit check that nothing is missing before
// or within the batch, and only then hands the batch to the caller.

import { checkOptions } from "./arguments.mjs";
import { Audit } from "./audit.mjs";
import { NO_LINK, toMs } from "./delivery.mjs";
import {
  ChangesLostError,
  HistoryIncompleteError,
  PermissionDeniedError,
  UnavailableError,
} from "./errors.mjs";
import { checkStreamName, covers, toName } from "./names.mjs";
import { formatPosition, parsePosition, startAt } from "./position.mjs";
import { findPublication, warnOfUnpublished } from "./publication.mjs";
import { Api, PULL_WAIT_MS } from "./session.mjs";
import { collectionEventFilters } from "./subsets.mjs";

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { Round } from "./audit.mjs" */
/** @import { Delivery } from "./delivery.mjs" */
/** @import { Position } from "./position.mjs" */
/** @import { Publication } from "./publication.mjs" */
/** @import { Consumer, NatsConnection, RequestOptions } from "./session.mjs" */

/** Without messages, a new position is yielded this often, or five times per `max_age`. */
export const QUIET_MS = 30_000;
/** Replaces QUIET_MS until a collection has a marker or an event, which may reveal other subjects. */
const UNPUBLISHED_MS = 3_000;
const FOLLOW_MESSAGES = 100;
export const FOLLOW_OPTIONS = ["position", "complete", "fromNow", "subject", "signal", "apiPrefix"];

/**
 * @typedef {object} StartOptions
 * @property {string} [subject] The subject filter.
 * @property {string} [position] Where to continue. The default is the oldest message.
 * @property {boolean} [complete] Without a position, throw HistoryIncompleteError if earlier
 *   messages may be gone.
 * @property {boolean} [fromNow] Without a position, skip the messages that the stream already has.
 */

/**
 * Yield a stream's messages in order, up to 100 at a time, with the position after them.
 *
 * Store the position together with the effect of the messages, and pass it after a restart. A batch
 * without messages only advances the position; store that position too.
 *
 * Throws ChangesLostError and PermissionDeniedError. Waits while NATS is unavailable. A missing
 * stream is an error without a position; with one, the function waits for the stream.
 *
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {StartOptions & RequestOptions} [options]
 * @returns {AsyncGenerator<{messages: JsMsg[], position: string}, void>}
 */
export async function* follow(connection, stream, options = {}) {
  checkOptions(options, FOLLOW_OPTIONS, [...arguments].slice(3));
  const api = new Api(connection, stream, options);
  const reader = new Reader(api, options.subject || ">", options);
  try {
    for (;;) {
      const { deliveries, position } = await reader.next();
      if (!deliveries.length) yield { messages: [], position: formatPosition(position) };
      for (let start = 0; start < deliveries.length; start += FOLLOW_MESSAGES) {
        const slice = deliveries.slice(start, start + FOLLOW_MESSAGES);
        const messages = slice.map(({ message }) => message);
        yield { messages, position: formatPosition(slice[slice.length - 1].position) };
      }
    }
  } finally {
    api.releaseAll();
  }
}

/**
 * @typedef {object} PartitionOptions
 * @property {boolean} [collectionEvents] If `subject` selects a tenant, a partition or an id: whether
 *   to yield the collection's drops, renames and snapshot boundaries too. Apply them only to those
 *   documents. Without that choice, or if the events can't be found, the follower throws TypeError.
 */

/** @param {string} subject */
const noChoice = (subject) =>
  new TypeError(
    `the filter ${subject} selects some documents, without drops, renames and snapshot ` +
      "boundaries: set collectionEvents to true and apply those events only to these documents, or " +
      "to false if you keep no documents; see docs/followers.md#follow-one-partition",
  );

/** @param {string} subject */
const unknownDrops = (subject) =>
  new TypeError(
    `the filter ${subject} may select only some documents, but this client can read no position ` +
      "marker that says where their drops, renames and snapshot boundaries are: permit reading the " +
      "marker, follow the whole collection, or set collectionEvents to false to do without those " +
      "events; see docs/followers.md#follow-one-partition",
  );

/** Fetches what the audit asks for, and replaces its consumer after every interruption. */
export class Reader {
  /** @type {Audit | null} */
  #audit = null;
  /** @type {Consumer | null} */
  #consumer = null;
  /** @type {Publication | null} */
  publication = null;
  #describedAtMs = 0;
  #hasWarned = false;
  /** @type {string[]} The further filters for drops and snapshot boundaries, if `subject` lacks those. */
  #drops = [];
  #hasSettledDrops = false;
  #yieldedAtMs = performance.now();

  /**
   * @param {Api} api
   * @param {string | undefined} subject Undefined for the filter in the collection's marker.
   * @param {StartOptions & PartitionOptions} options
   * @param {string} [collection]
   */
  constructor(api, subject, options, collection) {
    const { position, complete = false, fromNow = false, collectionEvents } = options;
    const { stream } = api;
    checkStreamName(stream);
    if (complete && fromNow) throw new TypeError("`complete` and `fromNow` exclude each other");
    if (/\s/.test(subject ?? "")) throw new TypeError(`"${subject}" is not a subject`);
    const [first, second, third] = subject?.split(".") ?? [];
    const named = first === stream && third && second !== "*" ? second : "";
    this.api = api;
    this.collection = collection;
    /** The collection whose marker applies, as in subjects; empty if there is none to read. */
    this.name = collection ? toName(collection) : named;
    this.followsMarker = !subject;
    this.subject = subject || `${stream}.${this.name}.>`;
    this.start = position ? parsePosition(position) : null;
    this.needsHistory = complete && !position;
    this.fromNow = fromNow;
    this.wantsDrops = !!collectionEvents;
    /** Whether the marker may call for #drops or an error. */
    this.mayLackDrops = !!collection && !!subject && collectionEvents !== false;
    /** Whether to yield the next new position without waiting for QUIET_MS. */
    this.owesEmptyRound = !!collection;
    api.isStreamKnown = !!position;
  }

  /**
   * Return the next messages, or none if only the position has advanced.
   *
   * @returns {Promise<{deliveries: Delivery[], position: Position}>}
   */
  async next() {
    this.#yieldedAtMs = performance.now();
    for (;;) {
      const result = await this.api.retry(() => this.#round());
      if (result) return result;
    }
  }

  /** Pull once and check the result. Return null if there is nothing to yield. */
  async #round() {
    if (!this.#consumer || !this.api.has(this.#consumer)) this.#consumer = await this.#open();
    const audit = /** @type {Audit} */ (this.#audit);
    const messages = await this.#consumer.pull(Math.min(PULL_WAIT_MS, audit.state.maxAgeMs / 10));
    if (messages.length && this.mayLackDrops && !this.#hasSettledDrops) {
      await this.#settleDrops(audit, messages[0]);
    }
    const atMostMs = this.#isUnpublished(audit) ? UNPUBLISHED_MS : QUIET_MS;
    const quietMs = Math.min(atMostMs, audit.state.maxAgeMs / 5);
    const isDue = this.owesEmptyRound || performance.now() - this.#yieldedAtMs >= quietMs;
    const { kind, reason, deliveries } = await this.#judge(audit, { messages, isDue });
    if (kind === "reopen" && !deliveries) throw new UnavailableError(reason);
    if (kind === "reopen") this.api.releaseAll();
    if (!deliveries) return null;
    this.api.outage.end();
    this.needsHistory = false;
    if (!deliveries.length) {
      if (!isDue) return null;
      this.owesEmptyRound = false;
      this.#warnIfUnpublished(audit);
    }
    return { deliveries, position: audit.position };
  }

  async #open() {
    const { api } = this;
    if (this.fromNow && !this.start) {
      const { lastSeq, createdS, nowMs } = await api.streamState();
      this.start = { ...startAt(lastSeq, createdS, nowMs, lastSeq), anchor: null };
    }
    if (!this.#audit && this.collection) {
      await this.#describe();
      if (this.followsMarker && this.publication) this.subject = this.publication.subject;
      this.#addDrops();
    }
    const state = await api.streamState();
    api.isStreamKnown = true;
    this.#audit ??= new Audit(api.stream, this.subject, this.start, this.needsHistory, state);
    const start = { deliver_policy: "by_start_sequence", opt_start_seq: this.#audit.open(state) };
    return this.#withFilters(api.createConsumer, state.leader, start);
  }

  /**
   * Set the further filters if the caller wants them, and say whether they have changed.
   *
   * That can't be the default: followers that share a table would erase each other's rows.
   */
  #addDrops() {
    const drops = this.mayLackDrops ? this.#filtersForDrops(this.wantsDrops) : [];
    if (!drops.length || String(drops) === String(this.#drops)) return false;
    if (!this.wantsDrops) throw noChoice(this.subject);
    this.#drops = drops;
    return true;
  }

  /** @param {boolean} isSubset */
  #filtersForDrops(isSubset) {
    const events = this.publication?.events;
    return events ? collectionEventFilters(events, this.subject, isSubset) : [];
  }

  /**
   * Read the marker again, which the first event may have updated.
   *
   * @param {Audit} audit
   * @param {JsMsg} first
   */
  async #settleDrops(audit, first) {
    await this.#describe();
    this.#checkFilter(audit);
    if (!this.publication?.events) {
      const isWhole = covers(this.subject, `${this.api.stream}.${this.name}.*.*`);
      const isCustom = first.headers?.has("Mnc-Id");
      const mayBePartition = isCustom && /\.\d+(\.|$)/.test(this.subject);
      if (mayBePartition || (this.wantsDrops && !isWhole)) throw unknownDrops(this.subject);
    }
    this.#hasSettledDrops = true;
  }

  /**
   * Call a method of Api that creates a consumer. Several filters need a permission of their own.
   *
   * @template T
   * @param {(subject: string, leader: string, start: object) => Promise<T>} create
   * @param {string} leader
   * @param {object} start
   */
  async #withFilters(create, leader, start) {
    if (this.#drops.length) {
      const filter_subjects = [this.subject, ...this.#drops];
      return create.call(this.api, ">", leader, { ...start, filter_subjects });
    }
    return create.call(this.api, this.subject, leader, start);
  }

  /**
   * Return the audit's verdict once it has all facts. Throws ChangesLostError.
   *
   * @param {Audit} audit
   * @param {Round} round
   */
  async #judge(audit, round) {
    for (;;) {
      const verdict = audit.judge(round);
      switch (verdict.kind) {
        case "state":
          round.state = await this.api.streamState(audit.anchorSubject);
          break;
        case "marker":
          round.marker = (await this.#describe())?.link ?? NO_LINK;
          this.#checkFilter(audit);
          break;
        case "search":
          round.search = await this.#search(audit);
          break;
        case "lost":
          throw this.#lost(audit, String(verdict.reason));
        default:
          return verdict;
      }
    }
  }

  /** @param {Audit} audit */
  async #search({ state, position }) {
    const find = (/** @type {object} */ start) =>
      this.#withFilters(this.api.find, state.leader, { ...start, headers_only: true });
    const after = new Date(toMs(position.anchorNs) + 1);
    const newer = await find({ deliver_policy: "by_start_time", opt_start_time: after });
    let oldest = await find({ deliver_policy: "all" });
    if (!oldest || oldest.seq > position.seq) {
      oldest = (await this.#findAnchorAmongDrops(state.leader, position)) ?? oldest;
    }
    const { seq = 0, subject = "" } = oldest ?? {};
    return { oldestSeq: seq, oldestSubject: subject, newerSeq: newer?.seq ?? 0 };
  }

  /**
   * Look outside the filter, in case the position is from a run with further filters.
   *
   * @param {string} leader
   * @param {Position} position
   */
  async #findAnchorAmongDrops(leader, { anchor, anchorNs }) {
    const start = { deliver_policy: "by_start_sequence", opt_start_seq: anchor };
    try {
      for (const drops of this.#drops.length ? [] : this.#filtersForDrops(true)) {
        const found = await this.api.find(drops, leader, { ...start, headers_only: true });
        if (found?.seq === anchor && found.timestampNanos === anchorNs) return found;
      }
    } catch (error) {
      if (!(error instanceof PermissionDeniedError)) throw error;
    }
    return null;
  }

  /** Read the collection's marker, if there is one. */
  async #describe() {
    if (!this.name) return null;
    try {
      const found = await findPublication(this.api, this.name);
      this.publication = found ?? this.publication;
      return found;
    } catch (error) {
      if (!(error instanceof PermissionDeniedError) || this.collection) throw error;
      // The name is only the filter's second token, which may name somebody else's collection.
      this.name = "";
      return null;
    }
  }

  /**
   * Start again if the marker names another filter. Throws ChangesLostError.
   *
   * @param {Audit} audit
   */
  #checkFilter(audit) {
    if (this.#addDrops()) throw new UnavailableError("resubscribing to include the collection's drops");
    const subject = this.publication?.subject ?? this.subject;
    if (!this.followsMarker || subject === this.subject) return;
    if (this.#hasRead(audit)) throw this.#lost(audit, "NATS_SUBJECT has changed");
    const { anchor, preexistingSeq } = audit.position;
    this.start = { ...audit.position, seq: anchor === null ? preexistingSeq : 0 };
    this.#audit = null;
    throw new UnavailableError(
      "mnc publishes the collection to other subjects than the follower reads; resubscribing",
    );
  }

  /**
   * Say whether an event may have been delivered. A start from now has no anchor.
   *
   * @param {Audit} audit
   */
  #hasRead({ position }) {
    return position.anchor === null ? !this.fromNow : position.anchor > 0;
  }

  /**
   * Say whether a message has only matched the filters for drops.
   *
   * @param {JsMsg} message
   */
  isOutsideFilter(message) {
    return this.#drops.length > 0 && !covers(this.subject, message.subject);
  }

  /** @param {Audit} audit */
  #isUnpublished(audit) {
    return !!this.collection && !this.publication && !this.#hasRead(audit);
  }

  /** @param {Audit} audit */
  #warnIfUnpublished(audit) {
    if (!this.#isUnpublished(audit) || this.#hasWarned) return;
    this.#hasWarned = true;
    warnOfUnpublished(this.api.stream, String(this.collection));
  }

  /**
   * Say whether mnc publishes updates without documents that exist.
   *
   * @param {JsMsg} message
   */
  async omitsDocuments(message) {
    // The settings may have changed since the marker was read.
    if (toMs(message.timestampNanos) > this.#describedAtMs + 1000) {
      await this.api.retry(async () => {
        const { nowMs } = await this.api.streamState();
        await this.#describe();
        this.#describedAtMs = nowMs;
      });
    }
    return !!this.publication?.omitsDocuments;
  }

  /**
   * @param {Audit} audit
   * @param {string} reason
   */
  #lost({ stream, position }, reason) {
    const obstacle = this.needsHistory ? "`complete`" : "a position";
    const remedy = `start without ${obstacle}, and run \`mnc snapshot\` for the collection`;
    if (this.needsHistory) {
      return new HistoryIncompleteError(
        `the stream ${stream} may lack the first events of ${this.subject}: ${reason}; ${remedy}`,
      );
    }
    return new ChangesLostError(
      `the stream ${stream} may lack changes after message ${position.seq}: ${reason}; ${remedy}`,
    );
  }
}
