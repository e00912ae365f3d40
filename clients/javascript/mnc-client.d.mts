/**
 * A connection of `@nats-io/transport-node`. Only what the client uses is declared, because the full
 * type differs between minor versions of that package.
 *
 * @typedef {object} NatsConnection
 * @property {(subject: string, data?: any, options?: any) => void} publish
 * @property {(subject: string, options?: any) => {unsubscribe(): void}} subscribe
 * @property {() => AsyncIterable<object>} status
 * @property {{max_payload: number}} [info]
 */
/**
 * @typedef {object} RequestOptions
 * @property {AbortSignal} [signal] Stops waiting, and throws the signal's reason.
 * @property {string} [apiPrefix] For another JetStream domain or account, such as `$JS.hub.API`.
 */
/**
 * @typedef {object} StartOptions
 * @property {string} [subject] The subject filter.
 * @property {string} [position] Where to continue. The default is the oldest message.
 * @property {boolean} [complete] Without a position, throw HistoryIncompleteError if earlier
 *   messages may be gone.
 * @property {boolean} [fromNow] Without a position, skip the messages that the stream already has.
 */
/**
 * Yield a stream's messages in order, up to 100 at a time, with the position after them.
 *
 * Store the position together with the effect of the messages, and pass it after a restart. A batch
 * without messages only advances the position; store that position too.
 *
 * Throws ChangesLostError and PermissionDeniedError. Waits while NATS is unavailable. A missing
 * stream is an error without a position; with one, the function waits for the stream.
 *
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {StartOptions & RequestOptions} [options]
 * @returns {AsyncGenerator<{messages: JsMsg[], position: string}, void>}
 */
export function follow(connection: NatsConnection, stream: string, options?: StartOptions & RequestOptions): AsyncGenerator<{
    messages: JsMsg[];
    position: string;
}, void>;
/**
 * @typedef {object} PartitionOptions
 * @property {boolean} [collectionEvents] If `subject` selects a partition: whether to yield the
 *   collection's drops, renames and snapshot boundaries too. Apply them only to that partition's
 *   documents. Omitting the option works like false, with a warning.
 */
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
 * @template [Document=Record<string, unknown>] The type of the documents, which isn't validated.
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string} collection
 * @param {StartOptions & PartitionOptions & RequestOptions & {yieldUnreadable?: boolean}} [options]
 * @returns {AsyncGenerator<{changes: Change<Document>[], position: string}, void>}
 */
export function followChanges<Document = Record<string, unknown>>(connection: NatsConnection, stream: string, collection: string, options?: StartOptions & PartitionOptions & RequestOptions & {
    yieldUnreadable?: boolean;
}): AsyncGenerator<{
    changes: Change<Document>[];
    position: string;
}, void>;
/**
 * `fromNow`, `startSequence` and `ackWaitMs` only apply when the worker's name is first used.
 *
 * @template [Document=Record<string, unknown>]
 * @typedef {object} WorkOptions
 * @property {AbortSignal} [signal] Makes `work` return once the running handlers have finished.
 * @property {boolean} [fromNow] Skip the changes that the stream already has.
 * @property {number} [startSequence] Skip the changes before this stream sequence number.
 * @property {number} [retryDelayMs] The first backoff, by default 1,000. It doubles up to six times.
 * @property {number} [maxAttempts] After so many attempts, `work` throws the handler's error, and
 *   the change stays. The default is unlimited.
 * @property {(change: Change<Document>, error: unknown) => unknown} [onGiveUp] Called after
 *   `maxAttempts` instead. If it returns, the change is skipped.
 * @property {boolean} [acceptUnreadable] Pass `unreadable` changes to the handler, instead of
 *   counting them as failures.
 * @property {number} [ackWaitMs] When a crashed replica's change comes again, by default 30,000.
 * @property {string} [apiPrefix] For another JetStream domain or account, such as `$JS.hub.API`.
 */
/**
 * Call `handler` at least once for each change, on one of the replicas that use `name`.
 *
 * A document's changes are handled in order, and partitions in parallel. A change is acknowledged
 * when the handler's promise resolves, and retried with backoff if it rejects.
 *
 * Throws ChangesLostError and PermissionDeniedError, and other errors for a name that is taken or a
 * missing stream. Waits while NATS is unavailable.
 *
 * @template [Document=Record<string, unknown>]
 * @param {NatsConnection} connection
 * @param {string} stream
 * @param {string} collection
 * @param {string} name
 * @param {(change: Change<Document>) => unknown} handler
 * @param {WorkOptions<Document>} [options]
 * @returns {Promise<void>}
 */
export function work<Document = Record<string, unknown>>(connection: NatsConnection, stream: string, collection: string, name: string, handler: (change: Change<Document>) => unknown, options?: WorkOptions<Document>): Promise<void>;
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
export function decode<Document = Record<string, unknown>>(connection: NatsConnection, message: JsMsg, options?: RequestOptions): Promise<Change<Document>>;
/**
 * Return the payload of a message or of a bucket's entry, from the object store if it is large.
 *
 * Throws DamagedPayloadError and PermissionDeniedError. Waits while NATS is unavailable.
 *
 * @param {NatsConnection} connection
 * @param {Uint8Array} data
 * @param {RequestOptions} [options]
 * @returns {Promise<Uint8Array>}
 */
export function read(connection: NatsConnection, data: Uint8Array, options?: RequestOptions): Promise<Uint8Array>;
/**
 * Return the last token of a document's subjects.
 *
 * The `_id` is a string, a whole number, {$oid: "65f0c0ff…"} or {$uuid: "550e8400-…"}, which plain
 * documents have as text. Throws TypeError for other types.
 *
 * @param {Id} id
 * @returns {string}
 */
export function toToken(id: Id): string;
/**
 * Return a document's key in a key-value bucket, which then also ends its subjects.
 *
 * @param {Id} id As for `toToken`.
 */
export function toKey(id: Id): string;
/**
 * Return the `_id` for a key or a token. Throws RangeError if only the payload has the id.
 *
 * @param {string} key
 * @returns {Id}
 */
export function toId(key: string): Id;
/** Messages after the position may be gone: expired, purged, or lost with the stream. */
export class ChangesLostError extends Error {
}
/** The consumer asked for the complete history, and the stream may lack its beginning. */
export class HistoryIncompleteError extends ChangesLostError {
}
/** The NATS user lacks a permission. The message names the subject. */
export class PermissionDeniedError extends Error {
}
/** A large payload is missing from the object store, or differs from what was published. */
export class DamagedPayloadError extends Error {
}
/** A message lacks the document or its id, because of the connector's settings. */
export class NoDocumentError extends Error {
}
/**
 * A connection of `@nats-io/transport-node`. Only what the client uses is declared, because the full
 * type differs between minor versions of that package.
 */
export type NatsConnection = {
    publish: (subject: string, data?: any, options?: any) => void;
    subscribe: (subject: string, options?: any) => {
        unsubscribe(): void;
    };
    status: () => AsyncIterable<object>;
    info?: {
        max_payload: number;
    } | undefined;
};
export type RequestOptions = {
    /**
     * Stops waiting, and throws the signal's reason.
     */
    signal?: AbortSignal | undefined;
    /**
     * For another JetStream domain or account, such as `$JS.hub.API`.
     */
    apiPrefix?: string | undefined;
};
export type StartOptions = {
    /**
     * The subject filter.
     */
    subject?: string | undefined;
    /**
     * Where to continue. The default is the oldest message.
     */
    position?: string | undefined;
    /**
     * Without a position, throw HistoryIncompleteError if earlier
     * messages may be gone.
     */
    complete?: boolean | undefined;
    /**
     * Without a position, skip the messages that the stream already has.
     */
    fromNow?: boolean | undefined;
};
export type PartitionOptions = {
    /**
     * If `subject` selects a partition: whether to yield the
     * collection's drops, renames and snapshot boundaries too. Apply them only to that partition's
     * documents. Omitting the option works like false, with a warning.
     */
    collectionEvents?: boolean | undefined;
};
/**
 * `fromNow`, `startSequence` and `ackWaitMs` only apply when the worker's name is first used.
 */
export type WorkOptions<Document = Record<string, unknown>> = {
    /**
     * Makes `work` return once the running handlers have finished.
     */
    signal?: AbortSignal | undefined;
    /**
     * Skip the changes that the stream already has.
     */
    fromNow?: boolean | undefined;
    /**
     * Skip the changes before this stream sequence number.
     */
    startSequence?: number | undefined;
    /**
     * The first backoff, by default 1,000. It doubles up to six times.
     */
    retryDelayMs?: number | undefined;
    /**
     * After so many attempts, `work` throws the handler's error, and
     * the change stays. The default is unlimited.
     */
    maxAttempts?: number | undefined;
    /**
     * Called after
     * `maxAttempts` instead. If it returns, the change is skipped.
     */
    onGiveUp?: ((change: Change<Document>, error: unknown) => unknown) | undefined;
    /**
     * Pass `unreadable` changes to the handler, instead of
     * counting them as failures.
     */
    acceptUnreadable?: boolean | undefined;
    /**
     * When a crashed replica's change comes again, by default 30,000.
     */
    ackWaitMs?: number | undefined;
    /**
     * For another JetStream domain or account, such as `$JS.hub.API`.
     */
    apiPrefix?: string | undefined;
};
/**
 * How far a consumer has read. All three clients use the same text form. Times are the server's.
 */
export type Position = {
    /**
     * Every matching message up to this sequence number was delivered.
     */
    seq: number;
    /**
     * When the stream was created.
     */
    createdS: number;
    /**
     * No message after `seq` is older.
     */
    storedMs: number;
    /**
     * The last delivered event: 0 if there was none, null if unknown.
     */
    anchor: number | null;
    /**
     * The anchor's timestamp, which identifies it if numbers are reused; 0
     * once the anchor is known to have been removed.
     */
    anchorNs: bigint;
    /**
     * The stream's end when the consumer started without a position. Messages
     * up to here may have been removed before that start, which is not a loss.
     */
    floor: number;
};
export type Delivery = {
    message: JsMsg;
    position: Position;
};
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
/**
 * A statement that the last event with the filter `events` was the one at `previous`.
 */
export type Link = {
    events: string;
    previous: number;
};
/**
 * A pull, and the facts that the audit has asked for since.
 */
export type Round = {
    messages: JsMsg[];
    /**
     * Whether the caller will yield the position even without messages.
     */
    isDue: boolean;
    state?: StreamState | undefined;
    marker?: Link | undefined;
    /**
     * The oldest
     * matching message, and the first that was stored later than the anchor; 0 if there is none.
     */
    search?: {
        oldestSeq: number;
        oldestSubject: string;
        newerSeq: number;
    } | undefined;
};
/**
 * What to do about a round.
 */
export type Verdict = {
    kind: "state" | "marker" | "search" | "wait" | "accept" | "reopen" | "lost";
    reason?: string | undefined;
    /**
     * With `reopen`, the messages before the doubtful gap.
     */
    deliveries?: Delivery[] | undefined;
};
/**
 * How mnc publishes a collection.
 */
export type Publication = {
    /**
     * The filter for the collection's events.
     */
    subject: string;
    /**
     * Refers to the last event.
     */
    link: Link;
    /**
     * Whether an update may lack a document that exists.
     */
    omitsDocuments: boolean;
    partitions?: Partitions | undefined;
};
export type Reply = Pick<JsMsg, "subject" | "sid" | "data" | "headers" | "json"> & {
    reply?: string;
};
export type Id = string | number | bigint | {
    $oid: string;
} | {
    $uuid: string;
};
import type { JsMsg } from "@nats-io/jetstream";
/** What the client needs from the answer to STREAM.INFO. Times are the server's. */
declare class StreamState {
    /** @param {StreamInfo} info */
    constructor({ cluster, config, created, state, ts }: StreamInfo);
    leader: string;
    createdS: number;
    nowMs: number;
    firstSeq: number;
    /** When the first message was stored; `nowMs` in an empty stream. */
    firstMs: number;
    lastSeq: number;
    maxAgeMs: number;
    /** Whether a limit on size or count removes the oldest messages. */
    evicts: boolean;
    /** Whether a message replaces earlier ones with its subject, as in a key-value bucket. */
    isCompacted: boolean;
    keepsReadMessages: boolean;
    removesSingleMessages: boolean;
    /** Whether the stream has a message on the subject that the request asked about. */
    hasSubject: boolean;
    /** @param {number} storedMs */
    isExpired(storedMs: number): boolean;
}
/**
 * How mnc publishes a collection.
 *
 * @typedef {object} Publication
 * @property {string} subject The filter for the collection's events.
 * @property {Link} link Refers to the last event.
 * @property {boolean} omitsDocuments Whether an update may lack a document that exists.
 * @property {Partitions} [partitions]
 */
/** How `{partition:N}` in NATS_SUBJECT divides a collection's events. */
declare class Partitions {
    /**
     * @param {string} pattern The subject filter with `{partition}` in the partition's place.
     * @param {number} count
     */
    constructor(pattern: string, count: number);
    pattern: string;
    count: number;
    /** The filter for events of the whole collection, such as drops and snapshot boundaries. */
    drops: string;
    /** @param {number | string} token */
    filter(token: number | string): string;
    /**
     * Say whether an event was published with these partitions.
     *
     * @param {JsMsg} event
     */
    fit({ headers, subject }: JsMsg): boolean;
}
import type { StreamInfo } from "@nats-io/jetstream";
export {};
