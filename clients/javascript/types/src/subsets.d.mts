/**
 * Return filters for the collection's events, or none unless `subject` selects documents.
 *
 * @param {string} events The marker's filter, with `*` for each variable token.
 * @param {string} subject
 * @param {boolean} isSubset Whether a token such as `update` selects documents too. The marker
 *   doesn't say which token is the operation.
 * @returns {string[]}
 */
export function collectionEventFilters(events: string, subject: string, isSubset: boolean): string[];
