// Follows a collection's changes: decodes the messages of a follower into batches of changes.

import { checkOptions } from "./arguments.mjs";
import {
  DOCUMENT_OPERATIONS,
  contentOf,
  decodeEvent,
  isUnreadable,
  newChange,
  noDocument,
  toChange,
} from "./decoding.mjs";
import { FOLLOW_OPTIONS, Reader } from "./follower.mjs";
import { read } from "./large-payloads.mjs";
import { formatPosition } from "./position.mjs";
import { isForeign } from "./publication.mjs";
import { Api } from "./session.mjs";
import { isRedundant } from "./subsets.mjs";

/** @import { DeliveredChange } from "./change.mjs" */
/** @import { Delivery } from "./delivery.mjs" */
/** @import { PartitionOptions, StartOptions } from "./follower.mjs" */
/** @import { Position } from "./position.mjs" */
/** @import { NatsConnection, RequestOptions } from "./session.mjs" */

/** A batch of changes ends once its payloads reach this size. */
const BATCH_PAYLOAD_BYTES = 16 * 2 ** 20;
const OPTIONS = [...FOLLOW_OPTIONS, "collectionEvents", "yieldUnreadable"];

/**
 * Yield a collection's changes in order, with the position after them.
 *
 * Works with any NATS_SUBJECT and any payload that contains the document, and resolves large
 * payloads. `collection` is named as in MONGO_WATCH_COLLECTIONS: `users`, or `crm.users`.
 *
 * Behaves like `follow`, and also throws DamagedPayloadError and NoDocumentError, after yielding
 * the changes before that message. With `yieldUnreadable`, such a message becomes a change with the
 * action `unreadable` instead.
 *
 * @template [Document=Record<string, any>] The type of the documents, which isn't validated.
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string} collection
 * @param {StartOptions & PartitionOptions & RequestOptions & {yieldUnreadable?: boolean}} [options]
 * @returns {AsyncGenerator<{changes: DeliveredChange<Document>[], position: string}, void>}
 */
export async function* followChanges(connection, stream, collection, options = {}) {
  if (typeof collection !== "string" || !collection) throw new TypeError("name a collection");
  checkOptions(options, OPTIONS, [...arguments].slice(4));
  const api = new Api(connection, stream, options);
  const reader = new Reader(api, options.subject, options, collection);
  try {
    for (;;) yield* toBatches(await reader.next(), reader, options);
  } finally {
    api.releaseAll();
  }
}

/**
 * @param {{deliveries: Delivery[], position: Position}} round
 * @param {Reader} reader
 * @param {RequestOptions & {yieldUnreadable?: boolean}} options
 */
async function* toBatches({ deliveries, position }, reader, options) {
  /** @type {DeliveredChange<any>[]} */
  let batch = [];
  let payloadBytes = 0;
  const upTo = (/** @type {Position} */ position) => ({
    changes: withDeletions(batch),
    position: formatPosition(position),
  });
  for (const [index, { message, position }] of deliveries.entries()) {
    if (message.headers?.has("Nats-Marker-Reason")) continue;
    if (isRedundant(message.headers, reader.subject)) continue;
    const known = reader.publication;
    let payload = message.data;
    if (known?.exactSubject && isForeign(known, decodeEvent(message, payload))) continue;
    if (reader.isOutsideFilter(message)) {
      // The filters for drops also match the documents that lack the field, such as a tenant.
      const { operation } = decodeEvent(message, payload);
      if (!operation || DOCUMENT_OPERATIONS.has(operation)) continue;
    }
    try {
      const isLarge = message.headers?.has("Mnc-Payload");
      if (isLarge) payload = await read(reader.api.connection, payload, options);
      payloadBytes += payload.length;
      const change = toChange(message, payload);
      const isBareUpdate = change.action === "none" && "key" in change;
      if (isBareUpdate && (await reader.omitsDocuments(message))) throw noDocument(message);
      batch.push(change);
    } catch (error) {
      if (isUnreadable(error) && options.yieldUnreadable) {
        batch.push(
          newChange(message, contentOf(message, payload), {
            operation: "",
            action: "unreadable",
            error,
          }),
        );
        continue;
      }
      if (batch.length && !options.signal?.aborted) yield upTo(deliveries[index - 1].position);
      throw error;
    }
    if (payloadBytes >= BATCH_PAYLOAD_BYTES && index < deliveries.length - 1) {
      yield upTo(position);
      [batch, payloadBytes] = [[], 0];
    }
  }
  // An empty batch says that the follower has caught up.
  if (batch.length || !deliveries.at(-1)?.message.info.pending) yield upTo(position);
}

/**
 * Turn each update without a document into a `delete` if the batch goes on to delete that.
 *
 * @param {DeliveredChange<any>[]} batch
 */
function withDeletions(batch) {
  const deleted = new Set();
  let isCleared = false;
  for (const change of batch.toReversed()) {
    isCleared ||= change.action === "clear";
    if (change.action === "delete") deleted.add(change.key);
    else if (
      change.action === "none" &&
      "key" in change &&
      (isCleared || deleted.has(change.key))
    ) {
      Object.assign(change, { action: "delete" });
    }
  }
  return batch;
}
