// Gives a change its order key: the result of `orderBy`, or else that of `{partition:N:PATH}`.

import { asOutboxMessage } from "../decoding.mjs";
import { warn } from "../errors.mjs";
import { copyChange } from "./copies.mjs";

/** @import { DeliveredChange } from "../change.mjs" */
/** @import { Calls } from "./calls.mjs" */
/** @import { Entry } from "./entry.mjs" */
/** @import { Options } from "./options.mjs" */

const KEYLESS_BEFORE_WARNING = 5;

/** The order of one replica. */
export class Ordering {
  #hasFoundKey = false;
  #keyless = 0;
  /** @type {Map<string, string>} The key field of each collection's latest change, if it had one. */
  #fields = new Map();
  #options;
  #calls;

  /**
   * @param {Options} options
   * @param {Calls} calls
   */
  constructor(options, calls) {
    this.#options = options;
    this.#calls = calls;
  }

  /**
   * Order a document's change. If its key is unknown, only a barrier is safe.
   *
   * @param {Entry} entry
   * @param {boolean} lacksKey
   */
  setKey(entry, lacksKey) {
    const [{ orderBy }, { headers }] = [this.#options, entry.message];
    const key = headers?.get("Mnc-Key");
    if (orderBy && !headers?.has("Mnc-Payload")) this.#call(entry);
    else if (orderBy) entry.key = ""; // a large payload isn't fetched yet
    else if (this.#changesField(entry, lacksKey) || lacksKey) entry.key = "";
    else if (key) entry.orderKey = `$${entry.collection} ${key}`; // no collection's name has a $
  }

  /**
   * Note a change's key field. Keys of different fields say nothing about each other.
   *
   * @param {Entry} entry
   * @param {boolean} lacksKey
   */
  #changesField({ collection, message }, lacksKey) {
    const earlier = this.#fields.get(collection);
    const field = message.headers?.get("Mnc-Key-Field");
    if (field) this.#fields.set(collection, field);
    else if (this.#fields.delete(collection) && !lacksKey) {
      warn(
        `the messages of ${collection} no longer have the order key ${earlier}, so with a ` +
          `concurrency, the worker ${this.#options.name} can't keep their order: see ` +
          "docs/partitions.md#when-the-key-leaves-the-subject",
      );
    }
    return !!earlier && earlier !== field;
  }

  /** @param {Entry} entry */
  #call(entry) {
    const { acceptUnreadable } = this.#options;
    let change = /** @type {DeliveredChange} */ (entry.change);
    if (change.action === "unreadable" && !acceptUnreadable) change = asOutboxMessage(change);
    const hasDocument = change.action === "upsert" || change.operation === "insert";
    const key = this.#calls.orderBy(copyChange(change, entry.message));
    if (typeof key !== "string") {
      entry.orderFailure = key;
      return;
    }
    entry.orderKey = key && `$${key}`;
    if (entry.orderKey) this.#hasFoundKey = true;
    else if (hasDocument) this.#countKeyless();
  }

  #countKeyless() {
    if (++this.#keyless !== KEYLESS_BEFORE_WARNING || this.#hasFoundKey) return;
    warn(
      `\`orderBy\` of the worker ${this.#options.name} has found no key in its first ` +
        `${this.#keyless} changes, so it keeps no order among them: check the field's name; a ` +
        "document or an array gives no header, but works with {partition:N:PATH} in NATS_SUBJECT",
    );
  }
}
