/** Has a getter for each of the DETAILS. The decoder assigns the other fields. */
export class Change {
    /**
     * @param {any} change
     * @returns {Record<string, any>}
     */
    static shallowCopy(change: any): Record<string, any>;
    /** @param {Content} content */
    constructor(content: Content);
    /**
     * Return the fields, with the message in the form that `restoreChange` reads.
     *
     * @this {DeliveredChange}
     */
    toJSON(this: DeliveredChange): object;
    #private;
}
/**
 * The prototype of an update whose payload doesn't describe it. It warns a program that asks for the
 * description. Unlike a getter, a proxy leaves `"updatedFields" in change` false.
 */
export const UNDESCRIBED: any;
/**
 * A message's payload, after a large one was fetched.
 */
export type Content = {
    payload: Uint8Array;
    /**
     * The payload's JSON object, if it is one.
     */
    body: any;
    /**
     * A change event, or Debezium's envelope.
     */
    format: "event" | "envelope" | "other";
};
import type { DeliveredChange } from "./change.mjs";
