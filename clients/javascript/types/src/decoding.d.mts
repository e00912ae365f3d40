/**
 * Turn a message of your own consumer into a change, and fetch its payload if that is large.
 *
 * A marker has an empty operation and the action `none`. A dead letter, a damaged payload and a
 * message without its document are `unreadable`, with an `error` and the fields that are known.
 * Throws PermissionDeniedError. Waits while NATS is unavailable.
 *
 * @template [Document=Record<string, unknown>]
 * @param {NatsConnection} connection
 * @param {JsMsg} message
 * @param {RequestOptions} [options]
 * @returns {Promise<Change<Document>>}
 */
export function decode<Document = Record<string, unknown>>(connection: NatsConnection, message: JsMsg, options?: RequestOptions): Promise<Change<Document>>;
/**
 * @param {JsMsg} message
 * @param {Uint8Array} payload
 * @returns {Change<any>}
 */
export function toChange(message: JsMsg, payload: Uint8Array): Change<any>;
/**
 * Return the fields that don't depend on the action.
 *
 * @param {JsMsg} message
 * @param {any} [body]
 */
export function commonFields(message: JsMsg, body?: any): Omit<ChangeBase<any>, "operation">;
/** @param {JsMsg} message */
export function noDocument(message: JsMsg): NoDocumentError;
export function isUnreadable(error: unknown): error is DamagedPayloadError | NoDocumentError;
import type { NatsConnection } from "./session.mjs";
import type { JsMsg } from "@nats-io/jetstream";
import type { RequestOptions } from "./session.mjs";
import type { Change } from "./change.mjs";
import type { ChangeBase } from "./change.mjs";
import { NoDocumentError } from "./errors.mjs";
import { DamagedPayloadError } from "./errors.mjs";
