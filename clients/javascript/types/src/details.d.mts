/** Has a getter for each of the DETAILS. The decoder assigns the other fields. */
export class Change {
    /** @param {Content} content */
    constructor(content: Content);
    #private;
}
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
