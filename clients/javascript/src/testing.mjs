// Builds changes for the unit tests of a handler.

import { checkOptions } from "./arguments.mjs";
import { COLLECTION_ACTIONS, DOCUMENT_OPERATIONS, decodeEvent } from "./decoding.mjs";
import { detachedMessage } from "./delivery.mjs";
import { toJson } from "./extended-json.mjs";
import { parseExactly } from "./large-integers.mjs";
import { digest, fromExtendedJson, splitName, toName, toToken } from "./names.mjs";

/** @import { DeliveredChange } from "./change.mjs" */

const OPTIONS = [
  ...["id", "collection", "previousDocument", "updatedFields", "removedFields", "truncatedArrays"],
  "headers",
];

const toHex = (/** @type {number} */ number) => number.toString(16).toUpperCase().padStart(8, "0");
const loadedMs = Date.now();
/** Begins like a resume token, so that these changes sort after those of earlier runs. */
const ID_PREFIX = `82${toHex(Math.floor(loadedMs / 1000))}${toHex((loadedMs % 1000) * 1e6)}`;
let sequence = 0;

/**
 * @typedef {object} MakeChangeOptions
 * @property {unknown} [id] By default, the document's `_id`.
 * @property {string} [collection] By default, `test`. It may begin with a database.
 * @property {object} [previousDocument]
 * @property {Record<string, unknown>} [updatedFields]
 * @property {string[]} [removedFields]
 * @property {Record<string, number>} [truncatedArrays]
 * @property {Record<string, string>} [headers]
 */

/**
 * Return a change as a worker would deliver it: `makeChange("insert", { _id: 1 })`.
 *
 * Values are Extended JSON, or have the types of the driver or of Mongoose. Each change has a higher
 * `changeId` and `sequence` than the one before. Throws TypeError for an unknown operation or option,
 * or a missing id.
 *
 * @template [Document=Record<string, any>]
 * @param {string} operation
 * @param {Record<string, any> | null} [document]
 * @param {MakeChangeOptions} [options]
 * @returns {DeliveredChange<Document>}
 */
export function makeChange(operation, document = null, options = {}) {
  checkOptions(options, OPTIONS, [...arguments].slice(3));
  const { id = document instanceof Map ? document.get("_id") : document?._id } = options;
  const { collection = "test", updatedFields, removedFields } = options;
  const operations = [...DOCUMENT_OPERATIONS, ...Object.keys(COLLECTION_ACTIONS)];
  if (!operations.includes(operation)) {
    throw new TypeError(`"${operation}" is not an operation: use one of ${operations.join(", ")}`);
  }
  const hasId = DOCUMENT_OPERATIONS.has(operation);
  if (hasId && id === undefined) {
    throw new TypeError(`the operation ${operation} needs \`id\`, or a document with an \`_id\``);
  }
  const [database, name] = splitName(collection);
  const lengths = Object.entries(options.truncatedArrays ?? {});
  const truncatedArrays = lengths.map(([field, newSize]) => ({ field, newSize }));
  const event = {
    operationType: operation,
    wallTime: new Date(),
    ns: { db: database || "test", coll: name },
    documentKey: hasId ? { _id: id } : undefined,
    fullDocument: document,
    fullDocumentBeforeChange: options.previousDocument,
    updateDescription:
      operation === "update" ? { updatedFields, removedFields, truncatedArrays } : undefined,
  };
  const key = hasId ? keyOf(toJson(id)) : "k:null";
  const copied = Object.entries(options.headers ?? {}).map(([name, it]) => [name, encodeURI(it)]);
  const eventId = ID_PREFIX + toHex(++sequence);
  const message = detachedMessage({
    subject: `cs.${toName(collection)}.${operation}.${key}`,
    data: Buffer.from(toJson(event)),
    headers: { ...Object.fromEntries(copied), "Nats-Msg-Id": eventId, "Mnc-Id": key },
    sequence,
  });
  return decodeEvent(message, message.data);
}

/** @param {string} idJson */
function keyOf(idJson) {
  try {
    return toToken(fromExtendedJson(parseExactly(idJson)));
  } catch {
    return `h:${digest(idJson)}`; // as for a long id, which only the payload has
  }
}
