export type ChangeBase<Document = Record<string, any>> = {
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
    /**
     * The new lengths of the arrays that the update
     * has shortened. An update with a pipeline may report a removed item only here.
     */
    truncatedArrays?: Record<string, number> | undefined;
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
export type ChangeDetails<Document = Record<string, any>> = {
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
     * The fields that NATS_HEADER_FIELDS has copied.
     */
    headers: Record<string, string>;
    /**
     * The message's data, or the large payload that it refers to.
     */
    payload: Uint8Array;
    /**
     * The `_id` in the driver's types, or undefined without a document.
     */
    bsonId: any;
    /**
     * The document in the driver's types.
     * Of a plain document, only the `_id` has its type.
     */
    bsonDocument: BsonDocument<Document> | undefined;
    /**
     * The pre-image, likewise.
     */
    bsonPreviousDocument: BsonDocument<Document> | undefined;
};
/**
 * A document's type as the driver returns it: `{$date: string}` becomes a Date, and the driver's own
 * types stay. The package `bson` is optional, so its classes can't be named for `{$oid: string}`.
 */
export type Bson<Value> = unknown extends Value ? any : Value extends Date | RegExp | Uint8Array | Function | {
    _bsontype: string;
} ? Value : Value extends {
    $date: unknown;
} ? Date : Value extends object ? [Extract<keyof Value, `$${string}`>] extends [never] ? { [Name in keyof Value]: Bson<Value[Name]>; } : any : Value;
/**
 * As in the driver, a document also has fields that its type doesn't declare, such as `_id`.
 */
export type BsonDocument<Document> = Bson<Document> & Undeclared<Document> & ("_id" extends keyof Document ? {} : {
    _id?: any;
});
/**
 * A union of types only gains `_id`, because `"card" in document` must still tell its types apart.
 */
export type Undeclared<Document> = (Document extends unknown ? keyof Document : never) extends keyof Document ? Record<string, any> : {
    _id?: unknown;
};
/**
 * One change. `action` says what a copy of the collection has to do; check it to get the types of
 * `key` and `document`. The details are optional, so that an object literal can be a Change.
 */
export type Change<Document = Record<string, any>> = ChangeBase<Document> & Partial<ChangeDetails<Document>> & ((DocumentIdentity & {
    action: "upsert";
    document: Document;
}) | (DocumentIdentity & NoDocument & {
    action: "delete";
}) | (DocumentIdentity & NoDocument & {
    action: "none";
}) | (DocumentIdentity & NoDocument & Unreadable) | (NoIdentity & Unreadable) | (NoIdentity & {
    action: "clear" | "snapshot_begin" | "snapshot_end" | "none";
}));
export type Unreadable = {
    action: "unreadable";
    error: DamagedPayloadError | NoDocumentError;
};
/**
 * The field is absent, but a program may read it from any change. An optional property would keep
 * `"document" in change` from narrowing, whereas an index signature adds nothing to the field's type.
 */
export type NoDocument = {
    [name: `docu${string}ment`]: never;
};
export type NoIdentity = NoDocument & {
    [name: `k${string}ey`]: never;
} & {
    id?: undefined;
};
/**
 * A change that comes from the client, and therefore has all details.
 */
export type DeliveredChange<Document = Record<string, any>> = Change<Document> & ChangeDetails<Document>;
import type { JsMsg } from "@nats-io/jetstream";
import type { DamagedPayloadError } from "./errors.mjs";
import type { NoDocumentError } from "./errors.mjs";
