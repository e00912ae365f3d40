/** @import { DeliveredChange } from "./change.mjs" */
/**
 * Return the change in the result of `JSON.stringify(change)`, or in a line of `mnc tail --json`.
 *
 * Takes that text or its parsed form, but parsing a line rounds its integers beyond 2^53.
 * Throws SyntaxError or TypeError for anything else.
 *
 * @template [Document=Record<string, any>]
 * @param {string | object} json
 * @returns {DeliveredChange<Document>}
 */
export function restoreChange<Document = Record<string, any>>(json: string | object): DeliveredChange<Document>;
import type { DeliveredChange } from "./change.mjs";
