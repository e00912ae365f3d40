// Decodes a message into a change, for every payload format and subject layout.

import { parseObject } from "./delivery.mjs";
import { DamagedPayloadError, NoDocumentError } from "./errors.mjs";
import { read } from "./large-payloads.mjs";
import { hasKnownId, keyToToken, toId, toToken } from "./names.mjs";

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { Change, ChangeBase, DocumentIdentity } from "./change.mjs" */
/** @import { Id } from "./names.mjs" */
/** @import { NatsConnection, RequestOptions } from "./session.mjs" */

const DOCUMENT_OPERATIONS = new Set(["insert", "update", "replace", "delete", "read"]);
/** @type {Record<string, "clear" | "snapshot_begin" | "snapshot_end">} */
const COLLECTION_ACTIONS = {
  drop: "clear",
  rename: "clear",
  dropDatabase: "clear",
  snapshotBegin: "snapshot_begin",
  snapshotEnd: "snapshot_end",
};
const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;

/**
 * Turn a message of your own consumer into a change, and fetch its payload if that is large.
 *
 * A marker has an empty operation and the action `none`. A dead letter, a damaged payload and a
 * message without its document are `unreadable`, with an `error` and the fields that are known.
 * Throws PermissionDeniedError. Waits while NATS is unavailable.
 *
 * @template [Document=Record<string, unknown>]
 * @param {NatsConnection} connection
 * @param {JsMsg} message
 * @param {RequestOptions} [options]
 * @returns {Promise<Change<Document>>}
 */
export async function decode(connection, message, options = {}) {
  const { headers, subject } = message;
  const isMarker = !headers?.has("Mnc-Id") && /^[^.]+_position\.[^.]+$/.test(subject);
  if (isMarker || headers?.has("Nats-Marker-Reason")) {
    return { operation: "", action: "none", ...commonFields(message) };
  }
  if (headers?.has("Mnc-Dead-Letter")) {
    const error = new NoDocumentError("the message is a dead letter: run `mnc dead-letters`");
    return { operation: "", action: "unreadable", error, ...commonFields(message) };
  }
  let payload = message.data;
  try {
    if (headers?.has("Mnc-Payload")) payload = await read(connection, payload, options);
    return toChange(message, payload);
  } catch (error) {
    if (!isUnreadable(error)) throw error;
    return toUnreadable(message, payload, error);
  }
}

/**
 * @param {JsMsg} message
 * @param {Uint8Array} payload
 * @returns {Change<any>}
 */
export function toChange(message, payload) {
  const body = parseObject(payload);
  const [operation, format] = [operationOf(message, body), formatOf(message, body)];
  const common = commonFields(message, body);
  if (!operation) throw noDocument(message);
  if (!DOCUMENT_OPERATIONS.has(operation)) {
    return { operation, action: COLLECTION_ACTIONS[operation] ?? "none", ...common };
  }
  const isDelete = operation === "delete";
  let document;
  if (isDelete || !payload.length) document = null;
  else if (format === "event") document = body.fullDocument;
  else if (format === "envelope") document = JSON.parse(body.after);
  else if (body && "_id" in body) document = body;
  const mayLackDocument = isDelete || operation === "update";
  if (document === undefined || (document === null && !mayLackDocument)) throw noDocument(message);

  const { key, id } = identityOf(message, body, document);
  if (isDelete) return { operation, action: "delete", key, id, ...common };
  // The document may be gone, or mnc may have omitted it.
  if (document === null) return { operation, action: "none", key, id, ...common };
  return { operation, action: "upsert", key, id, document, ...common };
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
 * @returns {Change<any>}
 */
function toUnreadable(message, payload, error) {
  const body = parseObject(payload);
  const operation = operationOf(message, body);
  let identity = {};
  try {
    if (DOCUMENT_OPERATIONS.has(operation)) identity = identityOf(message, body);
  } catch (problem) {
    if (!isUnreadable(problem)) throw problem;
  }
  return { operation, action: "unreadable", error, ...identity, ...commonFields(message, body) };
}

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
function formatOf({ headers }, body) {
  if (!body) return "other";
  if (!headers?.has("ce-type")) return "event";
  if (!("_id" in body)) return "op" in body && "source" in body ? "envelope" : "other";
  if (typeof body._id?._data !== "string") return "other";
  // The header has only the beginning of a long resume token, and then ends with "G".
  return body._id._data.startsWith(headers.get("ce-id").replace(/G$/, "")) ? "event" : "other";
}

/**
 * @param {JsMsg} message
 * @param {any} body
 * @param {any} [document]
 * @returns {DocumentIdentity}
 */
function identityOf(message, body, document) {
  const { headers } = message;
  const typedIds = { event: body?.documentKey?._id, envelope: document?._id, other: undefined };
  const typedId = typedIds[formatOf(message, body)];
  const idHeader = headers?.has("ce-subject") ? headers.get("ce-subject") : null;
  const idText = idHeader === null ? undefined : decodeURIComponent(idHeader);
  const key = headers?.get("Mnc-Id") || keyOf(message, operationOf(message, body), typedId, idText);
  const id = hasKnownId(key) ? toId(key) : [typedId, document?._id, idText].find(isDefined);
  return { key, id };
}

/**
 * Return the fields that don't depend on the action.
 *
 * @param {JsMsg} message
 * @param {any} [body]
 */
export function commonFields(message, body) {
  /** @type {Omit<ChangeBase<any>, "operation">} */
  const fields = {
    sequence: message.seq ?? 0,
    eventId: message.headers?.get("Nats-Msg-Id") ?? "",
    attempt: message.info?.deliveryCount ?? 1,
    message,
  };
  const format = formatOf(message, body);
  if (format === "other") return fields;
  // Debezium's envelope has documents as strings.
  const parsed = (/** @type {any} */ value) =>
    typeof value === "string" ? parseObject(Buffer.from(value)) : value;
  const previous = format === "event" ? body.fullDocumentBeforeChange : body.before;
  if (previous) fields.previousDocument = parsed(previous);
  if (body.updateDescription) {
    fields.updatedFields = parsed(body.updateDescription.updatedFields) ?? {};
    fields.removedFields = body.updateDescription.removedFields ?? [];
  }
  return fields;
}

/**
 * Return the key of a message without `Mnc-Id`. Its subject has the default form, unless an earlier
 * version of mnc published it: then the last token may be a partition or a field.
 *
 * @param {JsMsg} message
 * @param {string} operation
 * @param {unknown} typedId The `_id` in Extended JSON, if the payload has it.
 * @param {string | undefined} idText The `_id` as text, if a header has it.
 */
function keyOf(message, operation, typedId, idText) {
  const tokens = message.subject.split(".");
  const id = typedId === undefined ? guessId(idText) : fromExtendedJson(typedId);
  if (tokens.length === 4 && tokens[2] === operation) {
    const token = keyToToken(tokens[3]);
    const isCurrentVersion = message.headers?.has("Mnc-Previous");
    if (isCurrentVersion || isTokenOf(token, idText ?? textOf(id))) return token;
  }
  // JSON.parse has rounded a number that isn't a safe integer.
  const isInexact = typeof id === "number" && !Number.isSafeInteger(id);
  if (!isInexact && textOf(id) !== undefined && id !== null) return toToken(/** @type {Id} */ (id));
  throw new NoDocumentError(
    `message ${message.seq} doesn't identify its document: upgrade mnc, or add {id} to NATS_SUBJECT`,
  );
}

/**
 * @param {string} token
 * @param {string | undefined} idText
 */
function isTokenOf(token, idText) {
  if (token === "k:null") return idText === "null"; // also stands for a missing field
  if (!hasKnownId(token)) return true;
  const isNumber = /^-?[0-9]+$/.test(token);
  return isNumber ? Number(token) === Number(idText || NaN) : textOf(toId(token)) === idText;
}

/** @param {any} id */
function textOf(id) {
  return id !== undefined && (typeof id !== "object" || !id) ? String(id) : (id?.$oid ?? id?.$uuid);
}

/** @param {any} id */
function fromExtendedJson(id) {
  if (id?.$numberInt ?? id?.$numberLong) return BigInt(id.$numberInt ?? id.$numberLong);
  if (id?.$numberDouble ?? id?.$numberDecimal) return Number(id.$numberDouble ?? id.$numberDecimal);
  if ((id?.$binary?.subType ?? id?.$type) !== "04") return typeof id === "boolean" ? undefined : id;
  const hex = Buffer.from(id.$binary.base64 ?? id.$binary, "base64").toString("hex");
  return { $uuid: hex.replace(/^(.{8})(.{4})(.{4})(.{4})/, "$1-$2-$3-$4-") };
}

/** @param {string | undefined} text */
function guessId(text) {
  if (text === undefined) return undefined;
  if (/^([0-9a-f]{24}|-?[0-9]+)$/.test(text)) return toId(text);
  return UUID.test(text) ? { $uuid: text } : text;
}

/** @param {unknown} value */
const isDefined = (value) => value !== undefined;

/** @param {JsMsg} message */
export function noDocument(message) {
  return new NoDocumentError(
    `message ${message.seq} contains no document: set NATS_PAYLOAD to event, canonical, document ` +
      "or debezium, and MONGO_FULL_DOCUMENT to updateLookup or required; then run `mnc snapshot`",
  );
}
