// Reads and changes one of a worker's durable consumers.

import { isDeepStrictEqual } from "node:util";
import { NS_PER_MS } from "../delivery.mjs";
import { NO_CONSUMER, PermissionDeniedError, UnavailableError, hasCode } from "../errors.mjs";

/** @import { ConsumerInfo } from "@nats-io/jetstream" */
/** @import { Api } from "../session.mjs" */

const WINDOW_TOO_LARGE = 10121;
const CONSUMER_EXISTS = 10148;
const NOTHING_TO_UPDATE = 10149;

export const PRIORITY_GROUP = "mnc";
/** A replica loses its pin after this time without a pull. */
export const PIN_MS = 3000;
export const PINNING = {
  priority_policy: "pinned_client",
  priority_groups: [PRIORITY_GROUP],
  priority_timeout: PIN_MS * NS_PER_MS,
};

/** @typedef {Record<string, any>} Config */

const FIXED_NOTES = ["collection", "filter", "count", "field", "floor", "restored"];

/** The consumer that the replica has joined no longer exists, so the replica joins again. */
export class ReplacedError extends Error {}

/** What a worker needs from the answer to CONSUMER.INFO. */
export class ConsumerState {
  /** @param {ConsumerInfo & {priority_groups?: {pinned_client_id?: string}[]}} info */
  constructor(info) {
    /** @type {Config} */
    this.config = info.config;
    this.metadata = info.config.metadata ?? {};
    /** The creation time of the stream in which `mnc` has restored the consumer, or empty. */
    this.restoredIn = this.metadata["mnc.restored"] ?? "";
    this.isPinned = isDeepStrictEqual(this.config.priority_groups, [PRIORITY_GROUP]);
    this.consumerSeq = info.delivered.consumer_seq;
    this.deliveredSeq = info.delivered.stream_seq;
    /** No message up to this one is unacknowledged. */
    this.acknowledgedSeq = (info.num_ack_pending ? info.ack_floor : info.delivered).stream_seq;
    this.unacknowledged = info.num_ack_pending;
    this.undelivered = info.num_pending;
    this.waitingPulls = info.num_waiting;
    /** The id of the pinned replica's pulls; empty if no replica is pinned. */
    this.pin = info.priority_groups?.[0]?.pinned_client_id ?? "";
    this.serverTime = info.ts ?? "";
    this.created = info.created;
  }

  /** The server's time; 0 if it hasn't sent one. */
  get nowMs() {
    return Date.parse(String(this.serverTime)) || 0;
  }

  /** Whether `mnc workers` wants the replicas to stay away, so that it can take over. */
  get isRestarting() {
    return this.nowMs < Number(this.metadata["mnc.restart"]) * 1000;
  }

  /**
   * What a replica learns once, when it joins. Only a new consumer can change it. `created` won't
   * do, because some servers change such times at a restart.
   */
  get generation() {
    const notes = FIXED_NOTES.map((name) => this.metadata[`mnc.${name}`] ?? "");
    return [this.config.opt_start_seq ?? 1, ...notes].join("|");
  }
}

/** The consumer of one partition. */
export class Consumer {
  /** The generation of the consumer that this replica has joined; empty until then. */
  generation = "";
  #lastUpdate = Promise.resolve();
  #takesNotes = true;

  /** @param {string} name */
  constructor(name) {
    this.name = name;
  }

  /**
   * Throws ReplacedError if the name now belongs to another generation.
   *
   * @param {Api} api
   */
  async read(api) {
    const state = new ConsumerState(await api.request(`CONSUMER.INFO.${api.stream}.${this.name}`));
    if (this.generation && this.generation !== state.generation) throw new ReplacedError();
    return state;
  }

  /** @param {Api} api */
  async find(api) {
    try {
      return await this.read(api);
    } catch (error) {
      if (hasCode(error, NO_CONSUMER)) return null;
      throw error;
    }
  }

  /**
   * @param {Api} api
   * @param {Config} config
   */
  create(api, config) {
    return this.#write(api, { ...config, durable_name: this.name }, "create");
  }

  /**
   * Store the configuration that `edit` returns, after this replica's earlier updates.
   *
   * @param {Api} api
   * @param {(state: ConsumerState) => Config} edit
   */
  update(api, edit) {
    const apply = async () => {
      const state = await this.read(api);
      const config = edit(state);
      if (!isDeepStrictEqual(config, state.config)) await this.#write(api, config, "update");
    };
    return (this.#lastUpdate = this.#lastUpdate.then(apply, apply));
  }

  /**
   * Leave a note in the metadata. Returns false without the permission.
   *
   * @param {Api} api
   * @param {string} name
   * @param {(state: ConsumerState) => string} text
   */
  async note(api, name, text) {
    if (!this.#takesNotes) return false;
    try {
      await this.update(api, (state) => {
        const [{ config, metadata }, note] = [state, text(state)];
        const isSame = note === (metadata[name] ?? "");
        return isSame ? config : { ...config, metadata: { ...metadata, [name]: note } };
      });
    } catch (error) {
      if (!(error instanceof PermissionDeniedError)) throw error;
      this.#takesNotes = false; // with partitions, users may revoke it after the first start
    }
    return this.#takesNotes;
  }

  /**
   * @param {Api} api
   * @param {Config} config
   * @param {"create" | "update"} action
   */
  async #write(api, config, action) {
    const filter = config.filter_subject ? `.${config.filter_subject}` : "";
    const verb = `CONSUMER.CREATE.${api.stream}.${this.name}${filter}`;
    try {
      return new ConsumerState(
        await api.request(verb, { stream_name: api.stream, config, action }),
      );
    } catch (/** @type {any} */ error) {
      if (hasCode(error, CONSUMER_EXISTS) || hasCode(error, NOTHING_TO_UPDATE)) {
        throw new UnavailableError("the consumer has just been created or deleted");
      }
      if (!hasCode(error, WINDOW_TOO_LARGE)) throw error;
      throw new RangeError(`${error.message}: set \`window\` to that limit`);
    }
  }
}

/**
 * Return the next step towards this window. Only a pinned consumer may have more than one.
 *
 * @param {number} window
 * @param {ConsumerState} state
 * @returns {Config}
 */
export function resized(window, { config, isPinned, unacknowledged }) {
  const needsPin = Math.max(window, config.max_ack_pending, unacknowledged) > 1;
  if (needsPin === isPinned) return { ...config, max_ack_pending: window };
  if (needsPin) return { ...config, ...PINNING };
  return Object.fromEntries(Object.entries(config).filter(([name]) => !(name in PINNING)));
}
