/**
 * Return the next step towards this window. Only a pinned consumer may have more than one.
 *
 * @param {number} window
 * @param {ConsumerState} state
 * @returns {Config}
 */
export function resized(window: number, { config, isPinned, unacknowledged }: ConsumerState): Config;
export const PRIORITY_GROUP: "mnc";
/** A replica loses its pin after this time without a pull. */
export const PIN_MS: 3000;
export namespace PINNING {
    let priority_policy: string;
    let priority_groups: string[];
    let priority_timeout: number;
}
/** The consumer that the replica has joined no longer exists, so the replica joins again. */
export class ReplacedError extends Error {
}
/** What a worker needs from the answer to CONSUMER.INFO. */
export class ConsumerState {
    /** @param {ConsumerInfo & {priority_groups?: {pinned_client_id?: string}[]}} info */
    constructor(info: ConsumerInfo & {
        priority_groups?: {
            pinned_client_id?: string;
        }[];
    });
    /** @type {Config} */
    config: Config;
    metadata: Record<string, string>;
    /** The creation time of the stream in which `mnc` has restored the consumer, or empty. */
    restoredIn: string;
    isPinned: boolean;
    consumerSeq: number;
    deliveredSeq: number;
    /** No message up to this one is unacknowledged. */
    acknowledgedSeq: number;
    unacknowledged: number;
    undelivered: number;
    waitingPulls: number;
    /** The id of the pinned replica's pulls; empty if no replica is pinned. */
    pin: string;
    serverTime: string;
    created: string;
    /** The server's time; 0 if it hasn't sent one. */
    get nowMs(): number;
    /** Whether `mnc workers` wants the replicas to stay away, so that it can take over. */
    get isRestarting(): boolean;
    /**
     * What a replica learns once, when it joins. Only a new consumer can change it. `created` won't
     * do, because some servers change such times at a restart.
     */
    get generation(): string;
}
/** The consumer of one partition. */
export class Consumer {
    /** @param {string} name */
    constructor(name: string);
    /** The generation of the consumer that this replica has joined; empty until then. */
    generation: string;
    name: string;
    /**
     * Throws ReplacedError if the name now belongs to another generation.
     *
     * @param {Api} api
     */
    read(api: Api): Promise<ConsumerState>;
    /** @param {Api} api */
    find(api: Api): Promise<ConsumerState | null>;
    /**
     * @param {Api} api
     * @param {Config} config
     */
    create(api: Api, config: Config): Promise<ConsumerState>;
    /**
     * Store the configuration that `edit` returns, after this replica's earlier updates.
     *
     * @param {Api} api
     * @param {(state: ConsumerState) => Config} edit
     */
    update(api: Api, edit: (state: ConsumerState) => Config): Promise<void>;
    /**
     * Leave a note in the metadata. Returns false without the permission.
     *
     * @param {Api} api
     * @param {string} name
     * @param {(state: ConsumerState) => string} text
     */
    note(api: Api, name: string, text: (state: ConsumerState) => string): Promise<boolean>;
    #private;
}
export type Config = Record<string, any>;
import type { ConsumerInfo } from "@nats-io/jetstream";
import type { Api } from "../session.mjs";
