/** Messages after the position may be gone: expired, purged, or lost with the stream. */
export class ChangesLostError extends Error {
}
/** The consumer asked for the complete history, and the stream may lack its beginning. */
export class HistoryIncompleteError extends ChangesLostError {
}
export function workLost(problem: string): ChangesLostError;
/** The NATS user lacks a permission. The message names the subject. */
export class PermissionDeniedError extends Error {
}
/** A large payload is missing from the object store, or differs from what was published. */
export class DamagedPayloadError extends Error {
}
/** A message lacks the document or its id, because of the connector's settings. */
export class NoDocumentError extends Error {
}
/**
 * Throw this in a worker's handler if the destination wants it to wait.
 *
 * The call uses no attempt. The whole replica starts no call for `retryAfterMs`, but at most for an
 * hour, and then continues with the oldest change. Unless the time is a positive number, the pause
 * grows like the backoff until a call succeeds.
 */
export class RateLimitError extends Error {
    /**
     * @param {string | {retryAfterMs?: number, cause?: unknown}} [message] Or only the options.
     * @param {{retryAfterMs?: number, cause?: unknown}} [options]
     */
    constructor(message?: string | {
        retryAfterMs?: number;
        cause?: unknown;
    }, options?: {
        retryAfterMs?: number;
        cause?: unknown;
    });
    retryAfterMs: number | undefined;
}
/**
 * Throw this in a worker's handler if no retry can help a change.
 *
 * The change goes to `onGiveUp` at once; without that option, the worker ends. A batch is first
 * halved until the change is alone.
 */
export class PermanentError extends Error {
}
/** NATS is unavailable, or a reply was lost. Never reaches the caller: the request is retried. */
export class UnavailableError extends Error {
}
export class NoRespondersError extends UnavailableError {
}
export const NO_CONSUMER: 10014;
export const TOO_MANY_CONSUMERS: 10026;
export const NO_TIER: 10120;
export const TOO_MANY_REPLICAS: 10126;
export const INACTIVE_TOO_LONG: 10153;
/** An error that the server has answered with. */
export class ApiError extends Error {
    /**
     * @param {{code: number, err_code: number, description: string}} error
     * @param {string} verb
     */
    constructor({ code, err_code, description }: {
        code: number;
        err_code: number;
        description: string;
    }, verb: string);
    status: number;
    code: number;
}
export function isNotFound(error: unknown): boolean;
export function hasCode(error: unknown, code: number): boolean;
export function warn(text: string): void;
