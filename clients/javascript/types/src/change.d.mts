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
     * An idempotency key: unique in the stream, and the same for every
     * delivery.
     */
    eventId: string;
    /**
     * How often JetStream has delivered the change, including this time.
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
 * One change. `action` says what a copy of the collection has to do.
 */
export type Change<Document = Record<string, unknown>> = ChangeBase<Document> & ((DocumentIdentity & {
    action: "upsert";
    document: Document;
}) | (DocumentIdentity & {
    action: "delete";
}) | (DocumentIdentity & {
    action: "none";
}) | (DocumentIdentity & {
    action: "unreadable";
    error: DamagedPayloadError | NoDocumentError;
}) | {
    action: "unreadable";
    error: DamagedPayloadError | NoDocumentError;
} | {
    action: "clear" | "snapshot_begin" | "snapshot_end" | "none";
});
import type { JsMsg } from "@nats-io/jetstream";
import type { DamagedPayloadError } from "./errors.mjs";
import type { NoDocumentError } from "./errors.mjs";
