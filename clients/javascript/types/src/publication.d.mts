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
 */
/** How `{partition:N}` in NATS_SUBJECT divides a collection's events. */
export class Partitions {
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
import type { JsMsg } from "@nats-io/jetstream";
import type { Api } from "./session.mjs";
import type { Link } from "./delivery.mjs";
