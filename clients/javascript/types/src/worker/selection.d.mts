/** Names, globs and exclusions as in MONGO_WATCH_COLLECTIONS. Throws TypeError. */
export class Selection {
    /**
     * @param {string | readonly string[]} collection
     * @param {readonly string[]} operations
     */
    constructor(collection: string | readonly string[], operations: readonly string[]);
    text: string;
    names: string[];
    hasGlobs: boolean;
    isSingle: boolean;
    /**
     * Return true also if the operation is unknown, so that nothing is skipped silently.
     *
     * @param {DeliveredChange} change
     */
    hasOperation({ operation }: DeliveredChange): boolean;
    /**
     * Return the name of a change's collection, or an empty string if it isn't selected.
     *
     * @param {DeliveredChange} change
     */
    collectionOf(change: DeliveredChange): string;
    #private;
}
import type { DeliveredChange } from "../change.mjs";
