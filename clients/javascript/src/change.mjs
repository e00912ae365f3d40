// The type Change, which followers and workers pass to the application.

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { DamagedPayloadError, NoDocumentError } from "./errors.mjs" */

/**
 * @template [Document=Record<string, unknown>]
 * @typedef {object} ChangeBase
 * @property {string} operation MongoDB's name, or `read`, `snapshotBegin` or `snapshotEnd`.
 * @property {number} sequence The message's sequence number in the stream.
 * @property {string} eventId The message's id: unique in the stream, and the same for every delivery.
 * @property {number} attempt 1 the first time, and one more for each retry and each redelivery,
 *   except a handover.
 * @property {Document} [previousDocument] The pre-image, if the message has it.
 * @property {Record<string, unknown>} [updatedFields] The new values of an update by dotted path,
 *   if the message describes the update.
 * @property {string[]} [removedFields] The paths that the update has removed.
 * @property {JsMsg} message
 */

/**
 * @typedef {object} DocumentIdentity
 * @property {string} key The id as in subjects: equal exactly for the same document.
 * @property {unknown} id The `_id` as `toId` returns it, or else as the payload has it.
 */

/**
 * These fields are getters, so `{...change}` omits them. The BSON fields need the package `bson`.
 *
 * @typedef {object} ChangeDetails
 * @property {string} database Empty if the message lacks it.
 * @property {string} collection The collection's name, without its database.
 * @property {Date | undefined} time When MongoDB committed the change, or a snapshot read the document.
 * @property {string} changeId An idempotency key: the same for every delivery, and after `mnc rewind`.
 * @property {boolean} unmatched Whether a `delete` only means that the document no longer matches
 *   MONGO_QUERY.
 * @property {Uint8Array} payload The message's data, or the large payload that it refers to.
 * @property {any} bsonId The `_id` in the driver's types, or undefined without a document.
 * @property {Record<string, any> | undefined} bsonDocument The document in the driver's types. Of a
 *   plain document, only the `_id` has its type.
 * @property {Record<string, any> | undefined} bsonPreviousDocument The pre-image in the driver's types.
 */

/**
 * One change. `action` says what a copy of the collection has to do; check it to get the types of
 * `key` and `document`. The details are optional, so that an object literal can be a Change.
 *
 * @template [Document=Record<string, unknown>]
 * @typedef {ChangeBase<Document> & Partial<ChangeDetails> & (
 *   | DocumentIdentity & {action: "upsert", document: Document}
 *   | DocumentIdentity & {action: "delete", document?: undefined}
 *   | DocumentIdentity & {action: "none", document?: undefined}
 *   | DocumentIdentity & Unreadable & {document?: undefined}
 *   | NoIdentity & Unreadable
 *   | NoIdentity & {action: "clear" | "snapshot_begin" | "snapshot_end" | "none"}
 * )} Change
 */

/** @typedef {{action: "unreadable", error: DamagedPayloadError | NoDocumentError}} Unreadable */

/**
 * These fields are absent. Declaring them lets a program read them from any change, but also means
 * that `"document" in change` doesn't narrow. With `any`, code after such a check still compiles.
 *
 * @typedef {{key?: any, id?: undefined, document?: any}} NoIdentity
 */

/**
 * A change that comes from the client, and therefore has all details.
 *
 * @template [Document=Record<string, unknown>]
 * @typedef {Change<Document> & ChangeDetails} DeliveredChange
 */

export {};
