/**
 * Return the headers of the first event after `seq`, or null.
 *
 * @param {Api} api
 * @param {string} subject
 * @param {number} seq
 */
export function firstAfter(api: Api, subject: string, seq: number): Promise<Message | null>;
/** A worker's consumers, and what was last read about its stream and its collections. */
export class Group {
    /**
     * @param {NatsConnection} connection
     * @param {string} stream
     * @param {Options} options
     * @param {AbortSignal} stopping Ends the group's requests and pauses.
     * @param {Group} [previous] The replica's last group, if it rejoins.
     */
    constructor(connection: NatsConnection, stream: string, options: Options, stopping: AbortSignal, previous?: Group);
    /** Known after `findStream`. */
    streamState: StreamState;
    /** An unpartitioned worker has one partition, whose pattern lists its filters with spaces. */
    partitions: Partitions;
    /** The stream's end when the worker was created. What was removed before is not a loss. */
    preexistingSeq: number;
    /** What the replica has to report about a lost stream after joining; empty if nothing. */
    streamLoss: string;
    /** @type {Map<string, Publication>} Of the named collections, as far as they have markers. */
    publications: Map<string, Publication>;
    connection: NatsConnection;
    stream: string;
    name: string;
    ackWaitMs: number;
    consumers: Consumer[];
    /**
     * At the stream that had the worker's consumers, or else that the replica found first.
     *
     * @type {Look | undefined}
     */
    lastLook: Look | undefined;
    /** @type {string} As in the first consumer, when the replica last joined it. */
    restoredIn: string;
    /**
     * Each task needs an Api of its own, because a failure releases all of an Api's consumers.
     *
     * @param {AbortSignal} [signal]
     */
    newApi(signal?: AbortSignal, { isStreamKnown }?: {
        isStreamKnown?: boolean | undefined;
    }): Api;
    /**
     * Run an action, and repeat it for as long as NATS is unavailable.
     *
     * @template T
     * @param {(api: Api) => Promise<T>} action
     */
    retry<T>(action: (api: Api) => Promise<T>, signal?: AbortSignal): Promise<T>;
    /** How often to look at the stream and the consumers while nothing happens. */
    get intervalMs(): number;
    /**
     * Return the filters for reading events, spelled as the user's permissions have them.
     *
     * @param {number | string} partition
     */
    filters(partition?: number | string): string[];
    /** @param {string} collection */
    publicationOf(collection: string): Promise<Publication | null | undefined>;
    /**
     * Say whether the filter of a single collection has matched another one's change.
     *
     * @param {DeliveredChange} change
     */
    isForeign(change: DeliveredChange): boolean;
    /**
     * Return false if an event, or one since the start, has other partitions or subjects.
     *
     * @param {Message} event
     */
    admits(event: Message): boolean;
    /**
     * Say whether an event could be overtaken, because it has another order key or none.
     *
     * @param {Message} event
     */
    lacksKey({ subject, headers }: Message): boolean;
    /**
     * Return how far an idle consumer has got, and the last event that it must have delivered.
     *
     * A marker can be older than the stream's state, so only the marker applies if there is one.
     */
    ends(): {
        endSeq: number;
        eventSeq: number;
    };
    /** Throw if the stream is missing, unless the worker is to wait for it. */
    findStream(): Promise<void>;
    /** Wait for the collection, create the consumers that don't exist, and return them all. */
    join(): Promise<ConsumerState[]>;
    /** Apply this replica's window. Throws ChangesLostError once the subjects have changed. */
    watch(): Promise<void>;
    subjectsChanged(): import("../errors.mjs").ChangesLostError;
    #private;
}
import { Api } from "../session.mjs";
import type { Message } from "../delivery.mjs";
import type { StreamState } from "../delivery.mjs";
import { Partitions } from "../publication.mjs";
import type { Publication } from "../publication.mjs";
import type { NatsConnection } from "../session.mjs";
import { Consumer } from "./consumer.mjs";
import { Look } from "./look.mjs";
import type { DeliveredChange } from "../change.mjs";
import type { ConsumerState } from "./consumer.mjs";
import type { Options } from "./options.mjs";
