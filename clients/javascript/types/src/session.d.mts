/**
 * Return the functions that receive a connection's status events. They share one iterator, because
 * an iterator of `status()` only ends with its connection.
 *
 * @param {NatsConnection} connection
 */
export function statusListeners(connection: NatsConnection): Set<(status: object) => void>;
/** @import { ConsumerInfo, StreamInfo } from "@nats-io/jetstream" */
/** @import { Reply } from "./delivery.mjs" */
/** How long the server holds a pull open, unless the stream's `max_age` requires less. */
export const PULL_WAIT_MS: 1000;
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
/** @typedef {(error: Error | null, reply: Reply) => void} Callback */
/** Sends requests about one stream, and owns the consumers that it creates. */
export class Api {
    /**
     * @param {NatsConnection} connection
     * @param {string} stream
     * @param {RequestOptions} options
     */
    constructor(connection: NatsConnection, stream: string, { signal, apiPrefix }: RequestOptions);
    /** Whether a missing stream is worth waiting for, because it has existed. */
    isStreamKnown: boolean;
    /**
     * Whether to read from any server, which may be behind, and let the consumer expire. That costs a
     * cluster two entries in its Raft log; reading from the leader costs about nine.
     */
    isGlancing: boolean;
    outage: Outage;
    connection: NatsConnection;
    stream: string;
    signal: AbortSignal | undefined;
    prefix: string;
    /**
     * Call `attempt` until NATS is available. Any failure releases all consumers.
     *
     * @template T
     * @param {() => Promise<T>} attempt
     */
    retry<T>(attempt: () => Promise<T>): Promise<T>;
    /**
     * Pause before the next attempt, or throw `error` if waiting can't fix it.
     *
     * @param {any} error
     */
    recover(error: any): Promise<void>;
    /**
     * Send a request, and pass each reply to `receive` until that returns true. Fails on a denial, a
     * reconnect, an abort, or the server's silence.
     *
     * @param {string} verb
     * @param {object | undefined} body
     * @param {(reply: Reply) => boolean} receive
     * @param {number} [minTimeoutMs]
     * @returns {Promise<void>}
     */
    exchange(verb: string, body: object | undefined, receive: (reply: Reply) => boolean, minTimeoutMs?: number): Promise<void>;
    /**
     * Pull from a durable consumer, and return the status if the server has ended the pull early.
     *
     * @param {string} consumer
     * @param {{batch: number}} request
     * @param {PullInbox} pullInbox Takes the messages.
     * @returns {Promise<Reply["headers"]>}
     */
    pull(consumer: string, request: {
        batch: number;
    }, pullInbox: PullInbox): Promise<Reply["headers"]>;
    /**
     * Send acknowledgements, and wait until all are confirmed.
     *
     * @param {[subject: string, answer: string][]} answers
     */
    answer(answers: [subject: string, answer: string][]): Promise<void>;
    /**
     * Return the answer to a request. Throws ApiError if that is an error.
     *
     * @param {string} verb
     * @param {object} [body]
     * @returns {Promise<any>}
     */
    request(verb: string, body?: object): Promise<any>;
    /** @param {string} [subject] The subject that `hasSubject` is about. */
    streamState(subject?: string): Promise<StreamState>;
    /**
     * Return a consumer on the server `host`, or on any if that is empty. JetStream chooses a random
     * server of the stream, so this takes several attempts.
     *
     * @param {string} subject
     * @param {string} host
     * @param {object} start
     */
    createConsumer(subject: string, host: string, start: object): Promise<Consumer>;
    /** @param {Consumer} consumer */
    has(consumer: Consumer): boolean;
    /**
     * Make the server delete a consumer within a second. Shortening the consumer's life needs no
     * permission beyond the one to create it.
     *
     * @param {Consumer} consumer
     */
    release(consumer: Consumer): void;
    releaseAll(): void;
    /**
     * Return the first message that a consumer with these settings delivers, or null.
     *
     * MSG.GET would be simpler, but its permission can't be limited to a subject.
     *
     * @param {string} subject
     * @param {string} leader
     * @param {object} start
     */
    find(subject: string, leader: string, start: object): Promise<Message | null>;
    /**
     * Return the headers of the first events from `seq` on.
     *
     * @param {string} subject
     * @param {number} seq
     */
    sample(subject: string, seq: number): Promise<Message[]>;
    #private;
}
/**
 * One subscription for all pulls from a durable consumer, which outlasts reconnects too.
 *
 * A cluster sends a message only after replicating its delivery, so several pulls can end before
 * their messages arrive. The connection runs callbacks in the order of arrival, so `deliver` has
 * taken a message before any request sees a later reply. An iterator wouldn't guarantee that.
 */
export class PullInbox {
    /**
     * @param {NatsConnection} connection
     * @param {(reply: Reply) => void} deliver Takes each message, and must not throw.
     */
    constructor(connection: NatsConnection, deliver: (reply: Reply) => void);
    filter: string;
    /** Each pull has its own subject, because a status may trail an earlier pull. */
    nextSubject(): string;
    /**
     * Show the current pull its status, and all messages: a message doesn't name its pull.
     *
     * @param {string} subject
     * @param {{callback: Callback}} options
     */
    subscribe(subject: string, { callback }: {
        callback: Callback;
    }): {
        unsubscribe: () => undefined;
    };
    close(): void;
    #private;
}
/** An ephemeral pull consumer without acknowledgements. Discard it after any error. */
export class Consumer {
    /**
     * @param {Api} api
     * @param {Record<string, any>} config
     */
    constructor(api: Api, config: Record<string, any>);
    /** The name of the consumer's server, which is empty outside of a cluster. */
    host: string;
    /** The number of pending messages, as last reported by the server. */
    pending: number;
    api: Api;
    config: Record<string, any>;
    createVerb: string;
    create(): Promise<void>;
    /**
     * Return the pending messages, or wait up to `waitMs` for one. None were lost in transit.
     *
     * @param {number} waitMs
     * @param {number} [limit]
     * @returns {Promise<Message[]>}
     */
    pull(waitMs: number, limit?: number): Promise<Message[]>;
    #private;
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
export type Callback = (error: Error | null, reply: Reply) => void;
import { Outage } from "./outage.mjs";
import type { Reply } from "./delivery.mjs";
import { StreamState } from "./delivery.mjs";
import { Message } from "./delivery.mjs";
