export type ChangeBase<Document = Record<string, unknown>> = {
    /**
     * MongoDB's name, or `read`, `snapshotBegin` or `snapshotEnd`.
     */
    operation: string;
    /**
     * The message's sequence number in the stream.
     */
    sequence: number;
    /**
     * The message's id: unique in the stream, and the same for every delivery.
     */
    eventId: string;
    /**
     * 1 the first time, and one more for each retry and each redelivery,
     * except a handover.
     */
    attempt: number;
    /**
     * The pre-image, if the message has it.
     */
    previousDocument?: Document | undefined;
    /**
     * The new values of an update by dotted path,
     * if the message describes the update.
     */
    updatedFields?: Record<string, unknown> | undefined;
    /**
     * The paths that the update has removed.
     */
    removedFields?: string[] | undefined;
    message: JsMsg;
};
export type DocumentIdentity = {
    /**
     * The id as in subjects: equal exactly for the same document.
     */
    key: string;
    /**
     * The `_id` as `toId` returns it, or else as the payload has it.
     */
    id: unknown;
};
/**
 * These fields are getters, so `{...change}` omits them. The BSON fields need the package `bson`.
 */
export type ChangeDetails = {
    /**
     * Empty if the message lacks it.
     */
    database: string;
    /**
     * The collection's name, without its database.
     */
    collection: string;
    /**
     * When MongoDB committed the change, or a snapshot read the document.
     */
    time: Date | undefined;
    /**
     * An idempotency key: the same for every delivery, and after `mnc rewind`.
     */
    changeId: string;
    /**
     * Whether a `delete` only means that the document no longer matches
     * MONGO_QUERY.
     */
    unmatched: boolean;
    /**
     * The message's data, or the large payload that it refers to.
     */
    payload: Uint8Array;
    /**
     * The `_id` in the driver's types, or undefined without a document.
     */
    bsonId: any;
    /**
     * The document in the driver's types. Of a
     * plain document, only the `_id` has its type.
     */
    bsonDocument: Record<string, any> | undefined;
    /**
     * The pre-image in the driver's types.
     */
    bsonPreviousDocument: Record<string, any> | undefined;
};
/**
 * One change. `action` says what a copy of the collection has to do; check it to get the types of
 * `key` and `document`. The details are optional, so that an object literal can be a Change.
 */
export type Change<Document = Record<string, unknown>> = ChangeBase<Document> & Partial<ChangeDetails> & ((DocumentIdentity & {
    action: "upsert";
    document: Document;
}) | (DocumentIdentity & {
    action: "delete";
    document?: undefined;
}) | (DocumentIdentity & {
    action: "none";
    document?: undefined;
}) | (DocumentIdentity & Unreadable & {
    document?: undefined;
}) | (NoIdentity & Unreadable) | (NoIdentity & {
    action: "clear" | "snapshot_begin" | "snapshot_end" | "none";
}));
export type Unreadable = {
    action: "unreadable";
    error: DamagedPayloadError | NoDocumentError;
};
/**
 * These fields are absent. Declaring them lets a program read them from any change, but also means
 * that `"document" in change` doesn't narrow. With `any`, code after such a check still compiles.
 */
export type NoIdentity = {
    key?: any;
    id?: undefined;
    document?: any;
};
/**
 * A change that comes from the client, and therefore has all details.
 */
export type DeliveredChange<Document = Record<string, unknown>> = Change<Document> & ChangeDetails;
import type { JsMsg } from "@nats-io/jetstream";
import type { DamagedPayloadError } from "./errors.mjs";
import type { NoDocumentError } from "./errors.mjs";
