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
export function follow(connection: NatsConnection, stream: string, options?: StartOptions & RequestOptions, ...args: any[]): AsyncGenerator<{
    messages: JsMsg[];
    position: string;
}, void>;
/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { Round } from "./audit.mjs" */
/** @import { Delivery } from "./delivery.mjs" */
/** @import { Position } from "./position.mjs" */
/** @import { Publication } from "./publication.mjs" */
/** @import { Consumer, NatsConnection, RequestOptions } from "./session.mjs" */
/** Without messages, a new position is yielded this often, or five times per `max_age`. */
export const QUIET_MS: 30000;
export const FOLLOW_OPTIONS: string[];
/** Fetches what the audit asks for, and replaces its consumer after every interruption. */
export class Reader {
    /**
     * @param {Api} api
     * @param {string | undefined} subject Undefined for the filter in the collection's marker.
     * @param {StartOptions & PartitionOptions} options
     * @param {string} [collection]
     */
    constructor(api: Api, subject: string | undefined, options: StartOptions & PartitionOptions, collection?: string);
    /** @type {Publication | null} */
    publication: Publication | null;
    api: Api;
    collection: string | undefined;
    /** The collection whose marker applies, as in subjects; empty if there is none to read. */
    name: string;
    followsMarker: boolean;
    subject: string;
    start: Position | null;
    needsHistory: boolean;
    fromNow: boolean;
    wantsDrops: boolean;
    /** Whether the marker may call for #drops or an error. */
    mayLackDrops: boolean;
    /** Whether to yield the next new position without waiting for QUIET_MS. */
    owesEmptyRound: boolean;
    /**
     * Return the next messages, or none if only the position has advanced.
     *
     * @returns {Promise<{deliveries: Delivery[], position: Position}>}
     */
    next(): Promise<{
        deliveries: Delivery[];
        position: Position;
    }>;
    /**
     * Say whether a message has only matched the filters for drops.
     *
     * @param {JsMsg} message
     */
    isOutsideFilter(message: JsMsg): boolean;
    /**
     * Say whether mnc publishes updates without documents that exist.
     *
     * @param {JsMsg} message
     */
    omitsDocuments(message: JsMsg): Promise<boolean>;
    #private;
}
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
     * If `subject` selects a tenant, a partition or an id: whether
     * to yield the collection's drops, renames and snapshot boundaries too. Apply them only to those
     * documents. Without that choice, or if the events can't be found, the follower throws TypeError.
     */
    collectionEvents?: boolean | undefined;
};
import type { NatsConnection } from "./session.mjs";
import type { RequestOptions } from "./session.mjs";
import type { JsMsg } from "@nats-io/jetstream";
import type { Publication } from "./publication.mjs";
import { Api } from "./session.mjs";
import type { Position } from "./position.mjs";
import type { Delivery } from "./delivery.mjs";
