// The type Change, which followers and workers pass to the application.

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { DamagedPayloadError, NoDocumentError } from "./errors.mjs" */

/**
 * @template [Document=Record<string, unknown>]
 * @typedef {object} ChangeBase
 * @property {string} operation MongoDB's name, or `read`, `snapshotBegin` or `snapshotEnd`.
 * @property {number} sequence The message's sequence number in the stream.
 * @property {string} eventId An idempotency key: unique in the stream, and the same for every
 *   delivery.
 * @property {number} attempt How often JetStream has delivered the change, including this time.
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
 * One change. `action` says what a copy of the collection has to do.
 *
 * @template [Document=Record<string, unknown>]
 * @typedef {ChangeBase<Document> & (
 *   | DocumentIdentity & {action: "upsert", document: Document}
 *   | DocumentIdentity & {action: "delete"}
 *   | DocumentIdentity & {action: "none"}
 *   | DocumentIdentity & {action: "unreadable", error: DamagedPayloadError | NoDocumentError}
 *   | {action: "unreadable", error: DamagedPayloadError | NoDocumentError}
 *   | {action: "clear" | "snapshot_begin" | "snapshot_end" | "none"}
 * )} Change
 */

export {};
