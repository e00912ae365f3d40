// The errors that callers handle or throw, the errors of requests to JetStream, and warnings.

/** Messages after the position may be gone: expired, purged, or lost with the stream. */
export class ChangesLostError extends Error {
  name = "ChangesLostError";
}

/** The consumer asked for the complete history, and the stream may lack its beginning. */
export class HistoryIncompleteError extends ChangesLostError {
  name = "HistoryIncompleteError";
}

/** @param {string} problem */
export const workLost = (problem) =>
  new ChangesLostError(`${problem}: see docs/workers.md#lost-changes`);

/** The NATS user lacks a permission. The message names the subject. */
export class PermissionDeniedError extends Error {
  name = "PermissionDeniedError";
}

/** A large payload is missing from the object store, or differs from what was published. */
export class DamagedPayloadError extends Error {
  name = "DamagedPayloadError";
}

/** A message lacks the document or its id, because of the connector's settings. */
export class NoDocumentError extends Error {
  name = "NoDocumentError";
}

/**
 * Throw this in a worker's handler if the destination wants it to wait.
 *
 * The call uses no attempt. The whole replica starts no call for `retryAfterMs`, but at most for an
 * hour, and then continues with the oldest change. Unless the time is a positive number, the pause
 * grows like the backoff until a call succeeds.
 */
export class RateLimitError extends Error {
  name = "RateLimitError";

  /**
   * @param {string | {retryAfterMs?: number, cause?: unknown}} [message] Or only the options.
   * @param {{retryAfterMs?: number, cause?: unknown}} [options]
   */
  constructor(message, options) {
    const hasMessage = typeof message === "string";
    if (!hasMessage) options ??= message;
    super(hasMessage ? message : "the destination has a rate limit", options);
    this.retryAfterMs = options?.retryAfterMs;
  }
}

/**
 * Throw this in a worker's handler if no retry can help a change.
 *
 * The change goes to `onGiveUp` at once; without that option, the worker ends. A batch is first
 * halved until the change is alone.
 */
export class PermanentError extends Error {
  name = "PermanentError";
}

// A library of the application may throw these two errors from its own copy of this package.
for (const [name, type] of Object.entries({ RateLimitError, PermanentError })) {
  const brand = Symbol.for(`mnc-client.${name}`);
  Object.defineProperty(type.prototype, brand, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(/** @type {any} */ error) {
      if (this === type) return error?.[brand] === true;
      return Function.prototype[Symbol.hasInstance].call(this, error); // a subclass
    },
  });
}

/** NATS is unavailable, or a reply was lost. Never reaches the caller: the request is retried. */
export class UnavailableError extends Error {}

export class NoRespondersError extends UnavailableError {}

export const NO_CONSUMER = 10014;
export const TOO_MANY_CONSUMERS = 10026;
const STREAM_NOT_FOUND = 10059;
export const NO_TIER = 10120;
export const TOO_MANY_REPLICAS = 10126;
export const INACTIVE_TOO_LONG = 10153;

/** An error that the server has answered with. */
export class ApiError extends Error {
  /**
   * @param {{code: number, err_code: number, description: string}} error
   * @param {string} verb
   */
  constructor({ code, err_code, description }, verb) {
    super(`${description} (${verb})`);
    this.name = err_code === STREAM_NOT_FOUND ? "StreamNotFoundError" : "JetStreamApiError";
    this.status = code;
    this.code = err_code;
  }
}

/** @param {unknown} error */
export const isNotFound = (error) => error instanceof ApiError && error.status === 404;

/**
 * @param {unknown} error
 * @param {number} code
 */
export const hasCode = (error, code) => error instanceof ApiError && error.code === code;

/** @param {string} text */
export const warn = (text) => process.emitWarning(text, "MncWarning");
