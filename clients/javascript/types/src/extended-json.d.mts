/**
 * Write relaxed Extended JSON, with all digits of a 64-bit integer.
 *
 * Like the driver, it writes a Map as a document, and calls `toBSON`, which Mongoose's documents have.
 *
 * @param {any} given
 * @returns {string}
 */
export function toJson(given: any): string;
