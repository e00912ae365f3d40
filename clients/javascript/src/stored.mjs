// Restores a change from its JSON. All three clients store the message and decode it again, because
// only the payload's text has the exact types and digits.

import { asOutboxMessage, decodeEvent, toUnreadable } from "./decoding.mjs";
import { detachedMessage } from "./delivery.mjs";
import { NoDocumentError } from "./errors.mjs";
import { toJson } from "./extended-json.mjs";
import { mayBeRounded, restoreIntegers } from "./large-integers.mjs";

/** @import { DeliveredChange } from "./change.mjs" */

/**
 * Return the change in the result of `JSON.stringify(change)`, or in a line of `mnc tail --json`.
 *
 * Takes that text or its parsed form, but parsing a line rounds its integers beyond 2^53.
 * Throws SyntaxError or TypeError for anything else.
 *
 * @template [Document=Record<string, any>]
 * @param {string | object} json
 * @returns {DeliveredChange<Document>}
 */
export function restoreChange(json) {
  const parsed = typeof json === "string" ? JSON.parse(json) : json;
  const record = typeof parsed?.seq === "number" && !parsed.message ? fromLine(parsed, json) : parsed;
  const { subject, headers, payload, payloadBase64 } = record?.message ?? {};
  if (!subject || !headers || typeof (payload ?? payloadBase64) !== "string") {
    throw new TypeError(
      "this is not a stored change: pass the result of JSON.stringify(change), or a line of " +
        "`mnc tail --json`",
    );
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
  return /** @type {any} */ (Object.assign(readable, { action: record.action ?? readable.action }));
}

/**
 * Convert a line of `mnc tail --json` to a stored change.
 *
 * @param {any} line
 * @param {string | object} text What `line` was parsed from.
 */
function fromLine(line, text) {
  if (typeof text === "string" && mayBeRounded(line)) restoreIntegers(line, text);
  const { subject, headers, payload, seq, dead_letter } = line;
  const isText = typeof payload === "string" || payload === undefined; // the payload isn't JSON
  const message = { subject, headers, payload: isText ? payload : toJson(payload) };
  return { message, sequence: seq, action: dead_letter ? "unreadable" : undefined };
}
