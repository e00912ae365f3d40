/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { Link } from "./delivery.mjs" */
/** @import { Api } from "./session.mjs" */
/**
 * How mnc publishes a collection.
 *
 * @typedef {object} Publication
 * @property {string} subject The filter for the collection's events.
 * @property {Link} link Refers to the last event.
 * @property {boolean} omitsDocuments Whether an update may lack a document that exists.
 * @property {Partitions} [partitions]
 * @property {string} [exactSubject] The filter for the present events, if `subject` may match other
 *   collections too.
 * @property {string} [events] The filter for the present events, with `*` for each variable token.
 * @property {string} [database]
 * @property {PartitionHistory} [history] Absent if the marker has no `partitionHistory`.
 */
/**
 * What a marker says about the partitions of earlier events. A sequence number of 0 is none.
 *
 * @typedef {object} PartitionHistory
 * @property {number} sinceSeq The events up to this one may have any partitions.
 * @property {number} othersUntilSeq The last event that was published with other partitions than
 *   the present ones.
 * @property {number} keyedUntilSeq The last event of former partitions by a field.
 * @property {string} keyedField The PATH of those partitions.
 */
/**
 * Say whether a change on a publication's `subject` belongs to another collection.
 *
 * With `{stream}.events.{collection}`, the filter for a collection named `events` matches all
 * collections. Links, consumers and permissions depend on that filter, so it has to stay.
 *
 * @param {Publication} publication
 * @param {{database: string, collection: string, message: JsMsg}} change
 */
export function isForeign({ subject, exactSubject, database }: Publication, change: {
    database: string;
    collection: string;
    message: JsMsg;
}): boolean;
/**
 * @param {JsMsg} marker
 * @param {string} stream
 * @returns {Publication}
 */
export function publicationIn(marker: JsMsg, stream: string): Publication;
/**
 * Look for a collection under `name`, which is encoded as in subjects.
 *
 * @param {Api} api
 * @param {string} name
 * @returns {Promise<Publication | null>}
 */
export function findPublication(api: Api, name: string): Promise<Publication | null>;
/**
 * @param {string} stream
 * @param {string} collection
 */
export function warnOfUnpublished(stream: string, collection: string): void;
/** How `{partition:…}` in NATS_SUBJECT divides a collection's events. */
export class Partitions {
    /**
     * @param {string} pattern The subject filter with `{partition}` in the partition's place.
     * @param {number} count
     * @param {string} field The PATH of `{partition:N:PATH}`, whose value is in the header `Mnc-Key`.
     */
    constructor(pattern: string, count: number, field?: string);
    pattern: string;
    count: number;
    field: string;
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
    /**
     * The filter for the present events, if `subject` may match other
     * collections too.
     */
    exactSubject?: string | undefined;
    /**
     * The filter for the present events, with `*` for each variable token.
     */
    events?: string | undefined;
    database?: string | undefined;
    /**
     * Absent if the marker has no `partitionHistory`.
     */
    history?: PartitionHistory | undefined;
};
/**
 * What a marker says about the partitions of earlier events. A sequence number of 0 is none.
 */
export type PartitionHistory = {
    /**
     * The events up to this one may have any partitions.
     */
    sinceSeq: number;
    /**
     * The last event that was published with other partitions than
     * the present ones.
     */
    othersUntilSeq: number;
    /**
     * The last event of former partitions by a field.
     */
    keyedUntilSeq: number;
    /**
     * The PATH of those partitions.
     */
    keyedField: string;
};
export type Period = {
    filter?: string;
    count?: number;
    field?: string;
    until: number;
};
import type { JsMsg } from "@nats-io/jetstream";
import type { Api } from "./session.mjs";
import type { Link } from "./delivery.mjs";
