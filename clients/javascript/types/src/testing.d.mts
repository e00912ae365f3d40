/**
 * @typedef {object} MakeChangeOptions
 * @property {unknown} [id] By default, the document's `_id`.
 * @property {string} [collection] By default, `test`. It may begin with a database.
 * @property {object} [previousDocument]
 * @property {Record<string, unknown>} [updatedFields]
 * @property {string[]} [removedFields]
 * @property {Record<string, number>} [truncatedArrays]
 * @property {Record<string, string>} [headers]
 */
/**
 * Return a change as a worker would deliver it: `makeChange("insert", { _id: 1 })`.
 *
 * Values are Extended JSON, or have the types of the driver or of Mongoose. Each change has a higher
 * `changeId` and `sequence` than the one before. Throws TypeError for an unknown operation or option,
 * or a missing id.
 *
 * @template [Document=Record<string, any>]
 * @param {string} operation
 * @param {Record<string, any> | null} [document]
 * @param {MakeChangeOptions} [options]
 * @returns {DeliveredChange<Document>}
 */
export function makeChange<Document = Record<string, any>>(operation: string, document?: Record<string, any> | null, options?: MakeChangeOptions, ...args: any[]): DeliveredChange<Document>;
export type MakeChangeOptions = {
    /**
     * By default, the document's `_id`.
     */
    id?: unknown;
    /**
     * By default, `test`. It may begin with a database.
     */
    collection?: string | undefined;
    previousDocument?: object | undefined;
    updatedFields?: Record<string, unknown> | undefined;
    removedFields?: string[] | undefined;
    truncatedArrays?: Record<string, number> | undefined;
    headers?: Record<string, string> | undefined;
};
import type { DeliveredChange } from "./change.mjs";
