// Decides which collections and operations a worker handles. Pure.

import { unescape } from "node:querystring";
import { COLLECTION_ACTIONS, DOCUMENT_OPERATIONS } from "../decoding.mjs";
import { splitName, toName } from "../names.mjs";

/** @import { DeliveredChange } from "../change.mjs" */

/**
 * The names in OPERATIONS.
 *
 * @typedef {"insert" | "update" | "replace" | "delete" | "read"
 *   | "drop" | "rename" | "dropDatabase" | "snapshotBegin" | "snapshotEnd"
 *   | "create" | "createIndexes" | "dropIndexes" | "modify" | "invalidate"
 *   | "shardCollection" | "reshardCollection" | "refineCollectionShardKey"} Operation
 */

/**
 * TypeScript checks the names in a list that is written in place. It types such a list as a tuple,
 * which has the property `0`. Any other `string[]` is accepted, and checked when the worker starts.
 *
 * @typedef {readonly Operation[] | readonly [Operation]
 *   | (readonly string[] & {0?: never})} Operations
 */

const OPERATIONS = [
  ...DOCUMENT_OPERATIONS,
  ...Object.keys(COLLECTION_ACTIONS),
  ...["create", "createIndexes", "dropIndexes", "modify", "invalidate"],
  ...["shardCollection", "reshardCollection", "refineCollectionShardKey"],
];

/** Names, globs and exclusions as in MONGO_WATCH_COLLECTIONS. Throws TypeError. */
export class Selection {
  #included;
  #excluded;
  #operations;

  /**
   * @param {string | readonly string[]} collection
   * @param {readonly string[]} operations
   */
  constructor(collection, operations) {
    const entries = [...new Set([collection].flat())];
    entries.sort((a, b) => Buffer.compare(Buffer.from(a), Buffer.from(b))); // as Python and Go do
    this.text = entries.join(",");
    this.#included = entries.filter((it) => !it.startsWith("!")).map(compile);
    this.#excluded = entries.filter((it) => it.startsWith("!")).map((it) => compile(it.slice(1)));
    this.names = entries.filter((it) => !/^!|[*?]/.test(it));
    this.hasGlobs = this.names.length < entries.length;
    this.isSingle = entries.length === 1 && !this.hasGlobs;
    if (this.#excluded.length && !this.#included.length) {
      throw new TypeError(`${this.text} only excludes collections: add a glob, such as *`);
    }
    this.#operations = [operations].flat();
    for (const operation of this.#operations) {
      if (OPERATIONS.includes(operation)) continue;
      throw new TypeError(`"${operation}" is not an operation: use ${OPERATIONS.join(", ")}`);
    }
  }

  /**
   * Return true also if the operation is unknown, so that nothing is skipped silently.
   *
   * @param {DeliveredChange} change
   */
  hasOperation({ operation }) {
    return !this.#operations.length || !operation || this.#operations.includes(operation);
  }

  /**
   * Return the name of a change's collection, or an empty string if it isn't selected.
   *
   * @param {DeliveredChange} change
   */
  collectionOf(change) {
    if (this.isSingle) return this.text;
    const tokens = change.message.subject.split(".");
    const collection = change.collection || unescape(tokens[1]);
    const fullName = `${change.database}.${collection}`;
    // A subject names the database unless it is the default one, but always for a dotted name.
    const isDefault = !tokens.includes(toName(fullName));
    for (const assumed of [isDefault, isDefault || collection.includes(".")]) {
      /** @param {ReturnType<typeof compile>} pattern */
      const matches = ({ database, name }) =>
        name.test(collection) && (database?.test(change.database) ?? assumed);
      if (this.#included.some(matches) && !this.#excluded.some(matches)) return fullName;
    }
    return "";
  }
}

/** @param {string} entry */
function compile(entry) {
  const [database, name] = splitName(entry);
  return { database: database ? toRegExp(database) : null, name: toRegExp(name) };
}

/** @param {string} glob */
function toRegExp(glob) {
  const escaped = glob.replace(/[\\^$.+()[\]{}|]/g, "\\$&");
  return new RegExp(`^${escaped.replaceAll("*", ".*").replaceAll("?", ".")}$`, "su");
}
