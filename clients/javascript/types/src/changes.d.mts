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
export function followChanges<Document = Record<string, any>>(connection: NatsConnection, stream: string, collection: string, options?: StartOptions & PartitionOptions & RequestOptions & {
    yieldUnreadable?: boolean;
}, ...args: any[]): AsyncGenerator<{
    changes: DeliveredChange<Document>[];
    position: string;
}, void>;
import type { NatsConnection } from "./session.mjs";
import type { StartOptions } from "./follower.mjs";
import type { PartitionOptions } from "./follower.mjs";
import type { RequestOptions } from "./session.mjs";
import type { DeliveredChange } from "./change.mjs";
