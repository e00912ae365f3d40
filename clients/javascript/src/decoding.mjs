// Decodes a message into a change, for every payload format and subject layout.

import { decoder, parseObject } from "./delivery.mjs";
import { Change, UNDESCRIBED } from "./details.mjs";
import { DamagedPayloadError, NoDocumentError } from "./errors.mjs";
import { mayBeRounded, restoreIntegers } from "./large-integers.mjs";
import { read } from "./large-payloads.mjs";
import * as legacy from "./legacy.mjs";
import { hasKnownId, keyToToken, toId } from "./names.mjs";

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { DeliveredChange, DocumentIdentity, Unreadable } from "./change.mjs" */
/** @import { Content } from "./details.mjs" */
/** @import { NatsConnection, RequestOptions } from "./session.mjs" */

export const DOCUMENT_OPERATIONS = new Set(["insert", "update", "replace", "delete", "read"]);
/** @type {Record<string, "clear" | "snapshot_begin" | "snapshot_end">} */
export const COLLECTION_ACTIONS = {
  drop: "clear",
  rename: "clear",
  dropDatabase: "clear",
  snapshotBegin: "snapshot_begin",
  snapshotEnd: "snapshot_end",
};

/**
 * Turn a message of your own consumer into a change, and fetch its payload if that is large.
 *
 * A marker has an empty operation and the action `none`. A dead letter, a damaged payload and a
 * message without its document are `unreadable`, with an `error` and the fields that are known.
 * Throws PermissionDeniedError. Waits while NATS is unavailable.
 *
 * @template [Document=Record<string, any>]
 * @param {NatsConnection} connection
 * @param {JsMsg} message
 * @param {RequestOptions} [options]
 * @returns {Promise<DeliveredChange<Document>>}
 */
export async function decode(connection, message, options = {}) {
  const { headers, subject, data } = message;
  const isMarker = !headers?.has("Mnc-Id") && /^[^.]+_position\.[^.]+$/.test(subject);
  if (isMarker || headers?.has("Nats-Marker-Reason")) {
    return newChange(message, opaque(data), { operation: "", action: "none" });
  }
  if (headers?.has("Mnc-Dead-Letter")) {
    const error = new NoDocumentError("the message is a dead letter: run `mnc dead-letters`");
    return newChange(message, opaque(data), { operation: "", action: "unreadable", error });
  }
  try {
    const isLarge = headers?.has("Mnc-Payload");
    return decodeEvent(message, isLarge ? await read(connection, data, options) : data);
  } catch (error) {
    if (!isUnreadable(error)) throw error;
    return toUnreadable(message, data, error);
  }
}

/**
 * Work like `toChange`, but return an unreadable change instead of throwing.
 *
 * @param {JsMsg} message
 * @param {Uint8Array} payload
 */
export function decodeEvent(message, payload) {
  try {
    return toChange(message, payload);
  } catch (error) {
    if (!isUnreadable(error)) throw error;
    return toUnreadable(message, payload, error);
  }
}

/**
 * @param {JsMsg} message
 * @param {Uint8Array} payload
 * @returns {DeliveredChange<any>}
 */
export function toChange(message, payload) {
  try {
    return interpret(message, payload);
  } catch (error) {
    if (isUnreadable(error)) throw error;
    throw new NoDocumentError(`message ${message.seq} has none of the formats of NATS_PAYLOAD`);
  }
}

/**
 * Throws any error if the payload's fields have other types than mnc gives them.
 *
 * @param {JsMsg} message
 * @param {Uint8Array} payload
 */
function interpret(message, payload) {
  const content = contentOf(message, payload);
  const { body, format } = content;
  const operation = operationOf(message, body);
  if (!operation) throw noDocument(message);
  if (!DOCUMENT_OPERATIONS.has(operation)) {
    return newChange(message, content, {
      operation,
      action: COLLECTION_ACTIONS[operation] ?? "none",
    });
  }
  const isDelete = operation === "delete";
  let document;
  if (isDelete || !payload.length) document = null;
  else if (format === "event") document = body.fullDocument;
  else if (format === "envelope") document = JSON.parse(body.after);
  else if (body && "_id" in body) document = body;
  const mayLackDocument = isDelete || operation === "update";
  if (document === undefined || (document === null && !mayLackDocument)) throw noDocument(message);

  const { key, id } = identityOf(message, content, operation, document);
  if (isDelete) return newChange(message, content, { operation, action: "delete", key, id });
  // The document may be gone, or mnc may have omitted it.
  if (document === null) return newChange(message, content, { operation, action: "none", key, id });
  return newChange(message, content, { operation, action: "upsert", key, id, document });
}

/** @param {unknown} error */
export const isUnreadable = (error) =>
  error instanceof DamagedPayloadError || error instanceof NoDocumentError;

/**
 * Return an unreadable change with its operation and key, as far as the message has them.
 *
 * @param {JsMsg} message
 * @param {Uint8Array} payload
 * @param {DamagedPayloadError | NoDocumentError} error
 * @returns {DeliveredChange<any>}
 */
export function toUnreadable(message, payload, error) {
  const content = contentOf(message, payload);
  const { body } = content;
  const operation = operationOf(message, body);
  let identity = {};
  try {
    if (DOCUMENT_OPERATIONS.has(operation)) identity = identityOf(message, content, operation);
  } catch {
    // Then the change has no key.
  }
  return newChange(message, content, { operation, action: "unreadable", error, ...identity });
}

/**
 * Make a change readable if its only fault is NATS_PAYLOAD=field:….
 *
 * @param {DeliveredChange & Unreadable} change
 * @returns {DeliveredChange}
 */
export function asOutboxMessage(change) {
  const { message, operation, key, id, error } = change;
  const content = contentOf(message, change.payload);
  const isField = message.headers?.has("ce-type") && content.format !== "event";
  if (!isField || !key || !(error instanceof NoDocumentError)) return change;
  const meaning = content.body ? { action: "upsert", document: content.body } : { action: "none" };
  return newChange(message, content, { operation, key, id, ...meaning });
}

/**
 * @param {JsMsg} message
 * @param {Uint8Array} payload
 * @returns {Content}
 */
export function contentOf(message, payload) {
  const body = parseObject(payload);
  const format = formatOf(message, body);
  // An envelope's documents are strings with `$numberLong`, and its large numbers are only times.
  if (format !== "envelope" && mayBeRounded(body)) restoreIntegers(body, decoder.decode(payload));
  return { payload, body, format };
}

/**
 * @param {Uint8Array} payload
 * @returns {Content}
 */
const opaque = (payload) => ({ payload, body: undefined, format: "other" });

/**
 * @param {JsMsg} message
 * @param {any} body
 */
function operationOf({ headers }, body) {
  const operation = headers?.get("ce-type").replace("mongodb.", "") || body?.operationType;
  return typeof operation === "string" ? operation : "";
}

/**
 * Say whether a payload is a change event, Debezium's envelope, or anything else.
 *
 * @param {JsMsg} message
 * @param {any} body
 */
function formatOf(message, body) {
  const { headers } = message;
  if (!body) return "other";
  if (!headers?.has("ce-type")) return "event";
  if (!("_id" in body)) return !isOpaque(message) && isEnvelope(body) ? "envelope" : "other";
  if (typeof body._id?._data !== "string") return "other";
  // The header has only the beginning of a long resume token, and then ends with "G".
  return body._id._data.startsWith(headers.get("ce-id").replace(/G$/, "")) ? "event" : "other";
}

/**
 * Say whether a payload is known to be the value of a field.
 *
 * @param {JsMsg} message
 */
const isOpaque = ({ headers }) => headers?.get("Mnc-Format") === "field";

/** @param {any} body */
const isEnvelope = ({ op, source, after }) =>
  typeof op === "string" &&
  source?.connector === "mongodb" &&
  (after === null || typeof after === "string");

/**
 * @param {JsMsg} message
 * @param {Content} content
 * @param {string} operation
 * @param {any} [document]
 * @returns {DocumentIdentity}
 */
function identityOf(message, { body, format }, operation, document) {
  const { headers } = message;
  const typedIds = { event: body?.documentKey?._id, envelope: document?._id, other: undefined };
  const typedId = typedIds[format];
  const idHeader = headers?.has("ce-subject") ? headers.get("ce-subject") : null;
  const idText = idHeader === null ? undefined : decodeURIComponent(idHeader);
  const key = headers?.get("Mnc-Id") || keyOf(message, operation, typedId, idText);
  if (hasKnownId(key)) return { key, id: toId(key) };
  const plainId = isOpaque(message) ? undefined : document?._id;
  const id = [typedId, plainId, idText].find((it) => it !== undefined);
  // A handler may edit its document, and a compound id with it.
  return { key, id: id === document?._id ? structuredClone(id) : id };
}

/**
 * @param {JsMsg} message
 * @param {Content} content
 * @param {object} specific The operation, the action, and the fields that depend on the action.
 * @returns {DeliveredChange<any>}
 */
export function newChange(message, content, specific) {
  const { body, format } = content;
  const change = /** @type {any} */ (Object.assign(new Change(content), specific));
  change.sequence = message.seq ?? 0;
  change.eventId = message.headers?.get("Nats-Msg-Id") ?? "";
  change.attempt = message.info?.deliveryCount ?? 1;
  change.message = message;
  if (format === "other") {
    const hadVersion = ["update", "replace", "delete"].includes(change.operation);
    return hadVersion && !change.error ? Object.setPrototypeOf(change, UNDESCRIBED) : change;
  }
  // Debezium's envelope has documents as strings.
  const parsed = (/** @type {any} */ value) =>
    typeof value === "string" ? parseObject(Buffer.from(value)) : value;
  const previous = format === "event" ? body.fullDocumentBeforeChange : body.before;
  if (previous) change.previousDocument = parsed(previous);
  if (body.updateDescription) {
    change.updatedFields = parsed(body.updateDescription.updatedFields) ?? {};
    change.removedFields = body.updateDescription.removedFields ?? [];
    const arrays = body.updateDescription.truncatedArrays;
    change.truncatedArrays = Object.fromEntries(Array.isArray(arrays) ? arrays.map(toLength) : []);
  }
  return change;
}

/**
 * Convert an item of `truncatedArrays`. Debezium's envelope calls `newSize` just `size`.
 *
 * @param {any} array
 */
function toLength(array) {
  const length = array?.newSize ?? array?.size;
  return [array?.field, Number(length?.$numberInt ?? length)];
}

/**
 * Return the key of a message without `Mnc-Id`. With `Mnc-Previous`, its subject has the default form.
 *
 * @param {JsMsg} message
 * @param {string} operation
 * @param {unknown} typedId The `_id` in Extended JSON, if the payload has it.
 * @param {string | undefined} idText The `_id` as text, if a header has it.
 */
function keyOf(message, operation, typedId, idText) {
  const tokens = message.subject.split(".");
  const token = tokens.length === 4 && tokens[2] === operation ? keyToToken(tokens[3]) : undefined;
  if (token !== undefined && message.headers?.has("Mnc-Previous")) return token;
  return legacy.keyOf(message, token, typedId, idText);
}

/** @param {JsMsg} message */
export function noDocument(message) {
  return new NoDocumentError(
    `message ${message.seq} contains no document: set NATS_PAYLOAD to event, canonical, document ` +
      "or debezium, and MONGO_FULL_DOCUMENT to updateLookup or required; then run `mnc snapshot`",
  );
}
