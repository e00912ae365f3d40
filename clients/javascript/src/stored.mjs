// Restores a change from its JSON. All three clients store the message and decode it again, because
// only the payload's text has the exact types and digits.

import { asOutboxMessage, decodeEvent, toUnreadable } from "./decoding.mjs";
import { detachedMessage } from "./delivery.mjs";
import { NoDocumentError } from "./errors.mjs";

/** @import { DeliveredChange } from "./change.mjs" */

/**
 * Return the change that `JSON.stringify(change)` has stored, from that text or its parsed form.
 *
 * Throws SyntaxError or TypeError for anything else.
 *
 * @template [Document=Record<string, any>]
 * @param {string | object} json
 * @returns {DeliveredChange<Document>}
 */
export function restoreChange(json) {
  const record = typeof json === "string" ? JSON.parse(json) : json;
  const { subject, headers, payload, payloadBase64 } = record?.message ?? {};
  if (!subject || !headers || typeof (payload ?? payloadBase64) !== "string") {
    throw new TypeError("this is not a stored change: store the result of JSON.stringify(change)");
  }
  const data = Buffer.from(payload ?? payloadBase64, payload === undefined ? "base64" : "utf8");
  const message = detachedMessage({ ...record, subject, headers, data });
  if (record.action === "unreadable") {
    const error = new NoDocumentError("the change was unreadable when it was stored");
    return toUnreadable(message, data, error);
  }
  const change = decodeEvent(message, data);
  const readable = change.action === "unreadable" ? asOutboxMessage(change) : change;
  // Only the reader knew whether an update without its document means that the document is gone.
  return /** @type {any} */ (Object.assign(readable, { action: record.action }));
}
