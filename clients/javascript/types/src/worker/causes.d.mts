/**
 * All that the worker reads from a thrown value.
 *
 * @typedef {object} Failure
 * @property {unknown} error The value itself, which may be undefined.
 * @property {boolean} isPermanent
 * @property {number | null} waitMs The time of a rate limit, 0 if it has no usable time, or null for
 *   another error.
 * @property {string} type For the report.
 * @property {string} summary The error and its causes, in one line.
 * @property {string} text The same with line breaks, and with the stack.
 */
/**
 * Never throws.
 *
 * @param {unknown} error
 * @returns {Failure}
 */
export function toFailure(error: unknown): Failure;
/**
 * All that the worker reads from a thrown value.
 */
export type Failure = {
    /**
     * The value itself, which may be undefined.
     */
    error: unknown;
    isPermanent: boolean;
    /**
     * The time of a rate limit, 0 if it has no usable time, or null for
     * another error.
     */
    waitMs: number | null;
    /**
     * For the report.
     */
    type: string;
    /**
     * The error and its causes, in one line.
     */
    summary: string;
    /**
     * The same with line breaks, and with the stack.
     */
    text: string;
};
