// Decides which events belong to a filter for some of a collection's documents. Pure.
//
// A filter such as `cs.acme.orders.>` selects a tenant, a partition or one document. Drops, renames
// and snapshot boundaries concern all documents, and have `k:null` in place of any such token.

import { COLLECTION_ACTIONS, DOCUMENT_OPERATIONS } from "./decoding.mjs";
import { covers } from "./names.mjs";

const NULL = "k:null";
/** The id of those events if the collection has a key-value bucket. */
const NULL_AS_KEY = "k=3Anull";

/**
 * Return whether a message is one tenant's view of a write, and the filter isn't that tenant's.
 *
 * A change of tenant is stored as a delete for the old tenant, a write for the new one, and then
 * the original write. A reader of all tenants needs only the last.
 *
 * @param {{get(name: string): string | undefined} | undefined} headers
 * @param {string} subject
 */
export function isRedundant(headers, subject = ">") {
  const skipIf = headers?.get("Mnc-Skip-If");
  return !!skipIf && covers(subject, skipIf);
}

/**
 * Return filters for the collection's events, or none unless `subject` selects documents.
 *
 * @param {string} events The marker's filter, with `*` for each variable token.
 * @param {string} subject
 * @param {boolean} isSubset Whether a token such as `update` selects documents too. The marker
 *   doesn't say which token is the operation.
 * @returns {string[]}
 */
export function collectionEventFilters(events, subject, isSubset) {
  const [pattern, tokens] = [events.split("."), subject.split(".")];
  if (tokens.at(-1) === ">") {
    tokens.splice(-1, 1, ...Array(Math.max(pattern.length - tokens.length + 1, 1)).fill("*"));
  }
  if (tokens.length !== pattern.length) return [];
  let narrowed = [...tokens.keys()].filter((at) => !["*", pattern[at]].includes(tokens[at]));
  if (narrowed.some((at) => pattern[at] !== "*")) return []; // the marker is from another NATS_SUBJECT
  narrowed = narrowed.filter((at) => ![NULL, NULL_AS_KEY].includes(tokens[at]));
  const operations = [...DOCUMENT_OPERATIONS, ...Object.keys(COLLECTION_ACTIONS)];
  let places = narrowed.filter((at) => !operations.includes(tokens[at]));
  if (!places.length && isSubset) places = narrowed;
  if (!places.length) return [];
  return [-1, ...places].map((idPlace) =>
    pattern
      .map((token, at) => (at === idPlace ? NULL_AS_KEY : places.includes(at) ? NULL : token))
      .join(".")
      .replace(/(\.\*)+$/, ".>"),
  );
}
