/** @import { Message } from "../delivery.mjs" */
/** Longer than a pin lasts, so that another replica gets it. */
export const MIN_REST_MS: 4000;
/**
 * This replica's failed attempts at one change.
 *
 * @typedef {{successesBefore: number, count: number, deliveries: Set<number>, passes: number}} Failures
 */
/** What one replica knows about its handler, from the changes of one partition. */
export class Health {
    /** @type {Map<number, Failures>} */
    failures: Map<number, Failures>;
    peerSeenAtMs: number;
    /** How often the replica has rested since its last success. */
    rests: number;
    succeed(): void;
    /** @param {Message} message */
    fail({ seq, info }: Message): Failures;
    /** @param {number} acknowledgedSeq */
    forget(acknowledgedSeq: number): void;
    /**
     * Say whether another change has succeeded right before these failures, or since.
     *
     * @param {Failures} failures
     */
    blamesChange(failures: Failures): boolean;
    /**
     * Decide whether to leave a change to one of the replicas that are waiting for work.
     *
     * @param {Failures} failures
     * @param {number} standbys
     */
    passesOn(failures: Failures, standbys: number): boolean;
    /**
     * Return false if a resting replica may still succeed at a change that isn't passed on.
     *
     * @param {Failures} failures
     * @param {Message} message
     * @param {number} nowMs
     */
    mayGiveUp(failures: Failures, message: Message, nowMs: number): boolean;
    /**
     * Begin a rest after an attempt that took `wastedMs`, and return its length.
     *
     * @param {number} wastedMs
     */
    restMs(wastedMs: number): number;
    #private;
}
/**
 * This replica's failed attempts at one change.
 */
export type Failures = {
    successesBefore: number;
    count: number;
    deliveries: Set<number>;
    passes: number;
};
import type { Message } from "../delivery.mjs";
