/**
 * Return the subject for answering another message of the same consumer.
 *
 * @param {Message} model
 * @param {number} seq
 * @param {number} consumerSeq
 */
export function replyFor(model: Message, seq: number, consumerSeq: number): string;
/**
 * Return the JSON object in `data`, or undefined if `data` is anything else.
 *
 * @param {Uint8Array} data
 */
export function parseObject(data: Uint8Array): any;
/**
 * Return a message that no consumer has delivered.
 *
 * @param {{subject: string, data: Uint8Array, headers: Record<string, string>, sequence?: number,
 *   attempt?: number}} parts
 */
export function detachedMessage({ subject, data, headers, sequence, attempt }: {
    subject: string;
    data: Uint8Array;
    headers: Record<string, string>;
    sequence?: number;
    attempt?: number;
}): Message;
/** @import { JsMsg, StreamInfo } from "@nats-io/jetstream" */
/** @import { Position } from "./position.mjs" */
export const NS_PER_MS: 1000000;
export const decoder: TextDecoder;
export function toMs(nanoseconds: bigint): number;
/** @typedef {{message: JsMsg, position: Position}} Delivery */
/** @typedef {Pick<JsMsg, "subject" | "sid" | "data" | "headers" | "json"> & {reply?: string}} Reply */
/**
 * A message of a consumer. Acknowledging it has no effect: a position or a worker takes that role.
 *
 * The class implements JsMsg without declaring so: otherwise, a new member in a later version of
 * that interface would fail the type checks of applications.
 */
export class Message {
    /** @param {Omit<Reply, "json">} reply */
    constructor({ subject, sid, data, headers, reply }: Omit<Reply, "json">);
    subject: string;
    sid: number;
    data: Uint8Array<ArrayBufferLike>;
    /** @type {JsMsg["headers"]} */
    headers: JsMsg["headers"];
    reply: string;
    seq: number;
    redelivered: boolean;
    timestampNanos: bigint;
    info: {
        domain: string;
        account_hash: string;
        stream: string;
        consumer: string;
        deliveryCount: number;
        redelivered: boolean;
        streamSequence: number;
        deliverySequence: number;
        timestampNanos: number;
        pending: number;
    };
    get time(): Date;
    get timestamp(): string;
    string(): string;
    json(): any;
    nak(): void;
    term(): void;
    ack(): void;
    next(): void;
    working(): void;
    ackAck(): Promise<boolean>;
}
export function isTransient({ headers }: JsMsg): boolean;
/** What the client needs from the answer to STREAM.INFO. Times are the server's. */
export class StreamState {
    /** @param {StreamInfo} info */
    constructor({ cluster, config, created, state, ts }: StreamInfo);
    leader: string;
    isClustered: boolean;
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
    hasMarkers: boolean;
    /** Whether the stream's server is 2.11 or newer, which also introduced its version metadata. */
    hasPinning: boolean;
    /** @param {number} storedMs */
    isExpired(storedMs: number): boolean;
}
/**
 * A statement that the last event with the filter `events` was the one at `previous`.
 *
 * @typedef {{events: string, previous: number}} Link
 */
/** @type {Link} */
export const NO_LINK: Link;
export function resolveLink(link: number, seq: number): number;
export type Delivery = {
    message: JsMsg;
    position: Position;
};
export type Reply = Pick<JsMsg, "subject" | "sid" | "data" | "headers" | "json"> & {
    reply?: string;
};
/**
 * A statement that the last event with the filter `events` was the one at `previous`.
 */
export type Link = {
    events: string;
    previous: number;
};
import type { JsMsg } from "@nats-io/jetstream";
import type { StreamInfo } from "@nats-io/jetstream";
import type { Position } from "./position.mjs";
