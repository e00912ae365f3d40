// Gives a change the key that the option `orderBy` chooses.

import { asOutboxMessage } from "../decoding.mjs";

/** @import { Entry } from "./entry.mjs" */
/** @import { Options } from "./options.mjs" */

/**
 * Call `orderBy` for a document's change.
 *
 * @param {Entry} entry
 * @param {Options} options
 */
export function setOrderKey(entry, { orderBy, acceptUnreadable }) {
  if (entry.message.headers?.has("Mnc-Payload")) {
    entry.key = ""; // the payload isn't fetched yet, so only a barrier is safe
    return;
  }
  const { change } = entry;
  const mayBeOutbox = change.action === "unreadable" && !acceptUnreadable;
  try {
    const key = orderBy?.(mayBeOutbox ? asOutboxMessage(change) : change) ?? "";
    const value = /** @type {any} */ (key).toJSON?.() ?? key; // an ObjectId equals its text
    const text = typeof value === "object" ? JSON.stringify(value) : String(value);
    entry.orderKey = text && `$${text}`; // no collection's name has a $
  } catch (error) {
    entry.orderError = { error };
  }
}
