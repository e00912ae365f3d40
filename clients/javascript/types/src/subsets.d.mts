/**
 * Return whether a message is one tenant's view of a write, and the filter isn't that tenant's.
 *
 * A change of tenant is stored as a delete for the old tenant, a write for the new one, and then
 * the original write. A reader of all tenants needs only the last.
 *
 * @param {{get(name: string): string | undefined} | undefined} headers
 * @param {string} subject
 */
export function isRedundant(headers: {
    get(name: string): string | undefined;
} | undefined, subject?: string): boolean;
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
