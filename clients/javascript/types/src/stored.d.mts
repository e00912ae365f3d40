/** @import { DeliveredChange } from "./change.mjs" */
/**
 * Return the change that `JSON.stringify(change)` has stored, from that text or its parsed form.
 *
 * Throws SyntaxError or TypeError for anything else.
 *
 * @template [Document=Record<string, any>]
 * @param {string | object} json
 * @returns {DeliveredChange<Document>}
 */
export function restoreChange<Document = Record<string, any>>(json: string | object): DeliveredChange<Document>;
import type { DeliveredChange } from "./change.mjs";
