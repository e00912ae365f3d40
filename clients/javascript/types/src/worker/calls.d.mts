/** @import { DeliveredChange } from "../change.mjs" */
/** @import { ChangesLostError } from "../errors.mjs" */
/** @import { Failure } from "./causes.mjs" */
/** @import { Options } from "./options.mjs" */
/** The user's functions. Create the object while `work`'s caller is running. */
export class Calls {
    /** @param {Options} options */
    constructor(options: Options);
    /**
     * Return null after a success. A handler that ignores its signal continues after its timeout.
     *
     * @param {DeliveredChange[]} changes
     */
    handler(changes: DeliveredChange[]): Promise<Failure | null>;
    /**
     * Return the order key as text, which is empty if there is none.
     *
     * @param {DeliveredChange} change
     * @returns {string | Failure}
     */
    orderBy(change: DeliveredChange): string | Failure;
    /**
     * @param {DeliveredChange} change
     * @param {unknown} error
     */
    onGiveUp(change: DeliveredChange, error: unknown): Promise<Failure | null>;
    /** @param {ChangesLostError} loss */
    onLost(loss: ChangesLostError): Promise<Failure | null>;
    #private;
}
import type { DeliveredChange } from "../change.mjs";
import type { Failure } from "./causes.mjs";
import type { ChangesLostError } from "../errors.mjs";
import type { Options } from "./options.mjs";
