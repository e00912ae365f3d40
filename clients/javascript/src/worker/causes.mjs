// Reads what a handler's error says about its cause, for the policy, the report and the log. Pure.
//
// Of an error, only the name, the code, the message and the stack are printed. Its other properties
// may hold credentials, as the request's headers do in an error of axios.

import { inspect, types } from "node:util";
import { PermanentError, RateLimitError } from "../errors.mjs";

/** How many causes and members of one error are logged. */
const MAX_LOGGED = 10;
/** Beyond this number, a getter is inventing causes. */
const MAX_ERRORS = 100_000;
/** Node's network errors are plain Errors with such a code. */
const SYSTEM_CODE = /^E(AI_)?[A-Z]+$/;

/**
 * All that the worker reads from a thrown value.
 *
 * @typedef {object} Failure
 * @property {unknown} error The value itself, which may be undefined.
 * @property {boolean} isPermanent
 * @property {number | null} waitMs The time of a rate limit, 0 if it has no usable time, or null for
 *   another error.
 * @property {string} type For the report.
 * @property {string} summary The error and its causes, in one line.
 * @property {string} text The same with line breaks, and with the stack.
 */

/**
 * Never throws.
 *
 * @param {unknown} error
 * @returns {Failure}
 */
export function toFailure(error) {
  const headline = orElse("an error whose properties can't be read", () => describe(error));
  return {
    error,
    isPermanent: orElse(false, () => isPermanent(error)),
    waitMs: orElse(null, () => requestedWaitMs(error)),
    type: orElse("Error", () => typeOf(error)),
    summary: headline.replace(/\s*\n\s*/g, " "),
    text: headline + orElse("", () => framesOf(error)),
  };
}

/**
 * @template T
 * @param {T} fallback
 * @param {() => T} read
 */
function orElse(fallback, read) {
  try {
    return read();
  } catch {
    return fallback;
  }
}

/**
 * A handler that sends several requests at once may throw their errors as an AggregateError. In
 * Jest, Node's own errors are instances of other classes than the application's.
 *
 * @param {any} error
 * @returns {unknown[]}
 */
function membersOf(error) {
  const isGroup = error instanceof AggregateError || error?.name === "AggregateError";
  return isGroup && Array.isArray(error.errors) ? error.errors : [];
}

/** @param {any} error */
const reasonsOf = (error) => [...membersOf(error), error?.cause].filter((reason) => reason != null);

/**
 * Return an error and all those within it, the outer ones first. An error may contain itself.
 *
 * @param {unknown} error
 * @param {(error: unknown) => unknown[]} innerOf
 * @returns {any[]}
 */
function withInner(error, innerOf) {
  const found = new Set([error]);
  for (const outer of found) {
    for (const inner of innerOf(outer)) found.add(inner);
    if (found.size > MAX_ERRORS) break;
  }
  return [...found];
}

/** @param {unknown} error */
const isPermanent = (error) =>
  withInner(error, membersOf).some((member) => member instanceof PermanentError);

/** @param {unknown} error */
function requestedWaitMs(error) {
  const limits = withInner(error, membersOf).filter((member) => member instanceof RateLimitError);
  return limits.length ? limits.reduce((most, limit) => Math.max(most, waitMs(limit)), 0) : null;
}

/** @param {RateLimitError} limit */
const waitMs = ({ retryAfterMs }) =>
  typeof retryAfterMs === "number" && retryAfterMs > 0 ? retryAfterMs : 0;

/** @param {unknown} error */
function describe(error) {
  // A library may repeat its cause's message, and many requests may fail alike.
  const [own, ...reasons] = new Set(withInner(error, reasonsOf).map(headlineOf));
  const omitted = reasons.splice(MAX_LOGGED).length;
  return [own, ...reasons].join("; caused by ") + (omitted ? `, and ${omitted} more` : "");
}

/** @param {any} error */
function headlineOf(error) {
  if (Object(error) !== error) return inspect(error);
  const [name, code, message] = [error.name, error.code, error.message].map(textOrEmpty);
  const title = name || error.constructor?.name || "Object";
  const hasNewCode = code && !message.includes(code);
  return `${title}${message && `: ${message}`}${hasNewCode ? ` (${code})` : ""}`;
}

/** @param {any} error */
const framesOf = (error) => textOrEmpty(error?.stack).match(/\n +at [^]*/)?.[0] ?? "";

/** @param {unknown} value */
const textOrEmpty = (value) => (typeof value === "string" ? value : "");

/**
 * Prefer the names by which `mnc workers skip` recognises a connection problem.
 *
 * @param {any} error
 * @returns {string}
 */
function typeOf(error) {
  const codes = withInner(error, reasonsOf).map((each) => textOrEmpty(each?.code));
  const systemCode = codes.find((code) => SYSTEM_CODE.test(code));
  if (systemCode) return systemCode;
  const name = classOf(error);
  if (/connect/i.test(name)) return name;
  const [ownCode, ...innerCodes] = codes;
  const innerCode = innerCodes.find((code) => /^[A-Z][A-Z\d_]+$/.test(code));
  return innerCode ?? (/^E[A-Z_]+$/.test(ownCode) ? ownCode : name);
}

/** @param {unknown} error */
function classOf(error) {
  if (error instanceof DOMException) return error.name;
  const isError = error instanceof Error || types.isNativeError(error);
  return isError ? String(error.constructor.name) : typeof error;
}
