/** @import { Entry } from "./entry.mjs" */
/** @import { Options } from "./options.mjs" */
/**
 * Call `orderBy` for a document's change.
 *
 * @param {Entry} entry
 * @param {Options} options
 */
export function setOrderKey(entry: Entry, { orderBy, acceptUnreadable }: Options): void;
import type { Entry } from "./entry.mjs";
import type { Options } from "./options.mjs";
