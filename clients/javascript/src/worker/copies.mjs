// Copies what a user's function could edit. Every change is copied, so the costly parts wait for
// their first use: copying a message at once takes 5 % of a worker's CPU.

import { Message } from "../delivery.mjs";
import { Change } from "../details.mjs";
import { LargeInteger } from "../large-integers.mjs";

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { DeliveredChange } from "../change.mjs" */

/**
 * Return a message that shares nothing editable with the original.
 *
 * @param {Message} message
 */
export const copyMessage = (message) =>
  /** @type {Message} */ (/** @type {unknown} */ (new MessageCopy(message)));

/**
 * Return a change with documents of its own, in a fraction of the time that decoding it again takes.
 *
 * @param {DeliveredChange} change
 * @param {Message} message
 */
export function copyChange(change, message) {
  const copy = Change.shallowCopy(change);
  if (copy.id) copy.id = copyJson(copy.id);
  if (copy.document) copy.document = copyJson(copy.document);
  // Reading these fields can log a warning, which `in` doesn't.
  if ("previousDocument" in copy) copy.previousDocument = copyJson(copy.previousDocument);
  if ("updatedFields" in copy) {
    copy.updatedFields = copyJson(copy.updatedFields);
    copy.removedFields = copyJson(copy.removedFields);
    copy.truncatedArrays = copyJson(copy.truncatedArrays);
  }
  copy.message = copyMessage(message);
  return /** @type {DeliveredChange} */ (copy);
}

/**
 * @param {any} value
 * @returns {any}
 */
function copyJson(value) {
  if (typeof value !== "object" || value === null) return value;
  if (Array.isArray(value)) return value.map(copyJson);
  if (value instanceof LargeInteger) return new LargeInteger(value.$numberLong);
  // Spreading is slow for documents of many shapes, but only it copies a field named `__proto__`.
  const copy = Object.hasOwn(value, "__proto__") ? { ...value } : {};
  for (const name in value) copy[name] = copyJson(value[name]);
  return copy;
}

class MessageCopy {
  #original;
  /** @type {Uint8Array | undefined} */
  #data;
  /** @type {JsMsg["headers"]} */
  #headers;

  /** @param {Message} original */
  constructor(original) {
    this.#original = original;
    this.subject = original.subject;
    this.sid = original.sid;
    this.reply = original.reply;
    this.seq = original.seq;
    this.redelivered = original.redelivered;
    this.timestampNanos = original.timestampNanos;
    this.info = { ...original.info };
    // These are own properties, as in the original, so that `structuredClone` finds them.
    Object.defineProperty(this, "data", MessageCopy.#DATA);
    Object.defineProperty(this, "headers", MessageCopy.#HEADERS);
  }

  /** @type {PropertyDescriptor & ThisType<MessageCopy>} */
  static #DATA = {
    enumerable: true,
    configurable: true,
    get() {
      return (this.#data ??= Uint8Array.prototype.slice.call(this.#original.data));
    },
    set(data) {
      this.#data = data;
    },
  };

  /** @type {PropertyDescriptor & ThisType<MessageCopy>} */
  static #HEADERS = {
    enumerable: true,
    configurable: true,
    get() {
      return (this.#headers ??= this.#original.headers && copyHeaders(this.#original.headers));
    },
    set(headers) {
      this.#headers = headers;
    },
  };
}

// Inherit the methods, but not the constructor, which would parse the reply subject again.
Object.setPrototypeOf(MessageCopy.prototype, Message.prototype);

/**
 * Publishing with a message's headers is enough to edit them. The copy has the original's class,
 * because the client imports no code from the NATS packages.
 *
 * @param {NonNullable<JsMsg["headers"]>} headers
 */
function copyHeaders(headers) {
  /** @type {Record<string, string[]>} */
  const record = {};
  for (const [name, values] of headers) record[name] = values.slice();
  return /** @type {any} */ (headers.constructor).fromRecord(record);
}
