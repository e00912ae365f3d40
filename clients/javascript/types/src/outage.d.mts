/**
 * Say whether waiting can fix an error of JetStream. clients/vectors.json has examples.
 *
 * @param {number} status
 * @param {number} code
 */
export function classify(status: number, code: number): "missing" | "transient" | "permanent";
/**
 * Say whether another attempt can succeed.
 *
 * @param {unknown} error
 * @param {boolean} isStreamKnown Whether the stream has existed, and so may come back.
 */
export function isWorthRetrying(error: unknown, isStreamKnown: boolean): boolean;
/** Counts consecutive failures, which lengthen the pauses and the timeouts. */
export class Outage {
    get timeoutMs(): number;
    /** Whether the outage is more than a leader election or a quick reconnect. */
    get isPersistent(): boolean;
    /**
     * Record that a request has timed out, and check the connection while the retries continue.
     *
     * @param {NatsConnection} connection
     */
    countSilence(connection: NatsConnection): void;
    /**
     * Wait before the next attempt, and warn if the outage lasts.
     *
     * @param {string} stream
     * @param {Error} error
     */
    pause(stream: string, error: Error): Promise<void>;
    end(): void;
    #private;
}
import type { NatsConnection } from "./session.mjs";
