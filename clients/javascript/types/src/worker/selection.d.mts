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
/**
 * The names in OPERATIONS.
 */
export type Operation = "insert" | "update" | "replace" | "delete" | "read" | "drop" | "rename" | "dropDatabase" | "snapshotBegin" | "snapshotEnd" | "create" | "createIndexes" | "dropIndexes" | "modify" | "invalidate" | "shardCollection" | "reshardCollection" | "refineCollectionShardKey";
/**
 * TypeScript checks the names in a list that is written in place. It types such a list as a tuple,
 * which has the property `0`. Any other `string[]` is accepted, and checked when the worker starts.
 */
export type Operations = readonly Operation[] | readonly [Operation] | (readonly string[] & {
    0?: never;
});
import type { DeliveredChange } from "../change.mjs";
