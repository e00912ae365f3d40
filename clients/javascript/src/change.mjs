// The type Change, which followers and workers pass to the application.

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { DamagedPayloadError, NoDocumentError } from "./errors.mjs" */

/**
 * @template [Document=Record<string, any>]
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
 * @property {Record<string, number>} [truncatedArrays] The new lengths of the arrays that the update
 *   has shortened. An update with a pipeline may report a removed item only here.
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
 * @template [Document=Record<string, any>]
 * @typedef {object} ChangeDetails
 * @property {string} database Empty if the message lacks it.
 * @property {string} collection The collection's name, without its database.
 * @property {Date | undefined} time When MongoDB committed the change, or a snapshot read the document.
 * @property {string} changeId An idempotency key: the same for every delivery, and after `mnc rewind`.
 * @property {boolean} unmatched Whether a `delete` only means that the document no longer matches
 *   MONGO_QUERY.
 * @property {Record<string, string>} headers The fields that NATS_HEADER_FIELDS has copied.
 * @property {Uint8Array} payload The message's data, or the large payload that it refers to.
 * @property {any} bsonId The `_id` in the driver's types, or undefined without a document.
 * @property {BsonDocument<Document> | undefined} bsonDocument The document in the driver's types.
 *   Of a plain document, only the `_id` has its type.
 * @property {BsonDocument<Document> | undefined} bsonPreviousDocument The pre-image, likewise.
 */

/**
 * A document's type as the driver returns it: `{$date: string}` becomes a Date, and the driver's own
 * types stay. The package `bson` is optional, so its classes can't be named for `{$oid: string}`.
 *
 * @template Value
 * @typedef {unknown extends Value ? any
 *   : Value extends Date | RegExp | Uint8Array | Function | {_bsontype: string} ? Value
 *   : Value extends {$date: unknown} ? Date
 *   : Value extends object
 *   ? [Extract<keyof Value, `$${string}`>] extends [never] ? {[Name in keyof Value]: Bson<Value[Name]>} : any
 *   : Value} Bson
 */

/**
 * As in the driver, a document also has fields that its type doesn't declare, such as `_id`.
 *
 * @template Document
 * @typedef {Bson<Document> & Undeclared<Document>
 *   & ("_id" extends keyof Document ? {} : {_id?: any})} BsonDocument
 */

/**
 * A union of types only gains `_id`, because `"card" in document` must still tell its types apart.
 *
 * @template Document
 * @typedef {(Document extends unknown ? keyof Document : never) extends keyof Document
 *   ? Record<string, any> : {_id?: unknown}} Undeclared
 */

/**
 * One change. `action` says what a copy of the collection has to do; check it to get the types of
 * `key` and `document`. The details are optional, so that an object literal can be a Change.
 *
 * @template [Document=Record<string, any>]
 * @typedef {ChangeBase<Document> & Partial<ChangeDetails<Document>> & (
 *   | DocumentIdentity & {action: "upsert", document: Document}
 *   | DocumentIdentity & NoDocument & {action: "delete"}
 *   | DocumentIdentity & NoDocument & {action: "none"}
 *   | DocumentIdentity & NoDocument & Unreadable
 *   | NoIdentity & Unreadable
 *   | NoIdentity & {action: "clear" | "snapshot_begin" | "snapshot_end" | "none"}
 * )} Change
 */

/** @typedef {{action: "unreadable", error: DamagedPayloadError | NoDocumentError}} Unreadable */

/**
 * The field is absent, but a program may read it from any change. An optional property would keep
 * `"document" in change` from narrowing, whereas an index signature adds nothing to the field's type.
 *
 * @typedef {{[name: `docu${string}ment`]: never}} NoDocument
 */

/** @typedef {NoDocument & {[name: `k${string}ey`]: never} & {id?: undefined}} NoIdentity */

/**
 * A change that comes from the client, and therefore has all details.
 *
 * @template [Document=Record<string, any>]
 * @typedef {Change<Document> & ChangeDetails<Document>} DeliveredChange
 */

export {};
