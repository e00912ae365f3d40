/** The order of one replica. */
export class Ordering {
    /**
     * @param {Options} options
     * @param {Calls} calls
     */
    constructor(options: Options, calls: Calls);
    /**
     * Order a document's change. If its key is unknown, only a barrier is safe.
     *
     * @param {Entry} entry
     * @param {boolean} lacksKey
     */
    setKey(entry: Entry, lacksKey: boolean): void;
    #private;
}
import type { Entry } from "./entry.mjs";
import type { Options } from "./options.mjs";
import type { Calls } from "./calls.mjs";
