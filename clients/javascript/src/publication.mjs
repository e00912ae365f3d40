// Reads a collection's marker, which says how mnc publishes the collection: its subjects, its
// partitions and its last event.

import { NO_LINK, parseObject, resolveLink } from "./delivery.mjs";
import { PermissionDeniedError, warn } from "./errors.mjs";
import { covers, escape, toName } from "./names.mjs";

/** @import { JsMsg } from "@nats-io/jetstream" */
/** @import { Link } from "./delivery.mjs" */
/** @import { Api } from "./session.mjs" */

/**
 * How mnc publishes a collection.
 *
 * @typedef {object} Publication
 * @property {string} subject The filter for the collection's events.
 * @property {Link} link Refers to the last event.
 * @property {boolean} omitsDocuments Whether an update may lack a document that exists.
 * @property {Partitions} [partitions]
 * @property {string} [exactSubject] The filter for the present events, if `subject` may match other
 *   collections too.
 * @property {string} [events] The filter for the present events, with `*` for each variable token.
 * @property {string} [database]
 * @property {PartitionHistory} [history] Absent if the marker has no `partitionHistory`.
 */

/**
 * What a marker says about the partitions of earlier events. A sequence number of 0 is none.
 *
 * @typedef {object} PartitionHistory
 * @property {number} sinceSeq The events up to this one may have any partitions.
 * @property {number} othersUntilSeq The last event that was published with other partitions than
 *   the present ones.
 * @property {number} keyedUntilSeq The last event of former partitions by a field.
 * @property {string} keyedField The PATH of those partitions.
 */

/**
 * Say whether a change on a publication's `subject` belongs to another collection.
 *
 * With `{stream}.events.{collection}`, the filter for a collection named `events` matches all
 * collections. Links, consumers and permissions depend on that filter, so it has to stay.
 *
 * @param {Publication} publication
 * @param {{database: string, collection: string, message: JsMsg}} change
 */
export function isForeign({ subject, exactSubject, database }, change) {
  if (!exactSubject || covers(exactSubject, change.message.subject)) return false;
  const isSameName = ["", subject.split(".")[1]].includes(toName(change.collection));
  return !isSameName || !["", database || change.database].includes(change.database);
}

/** How `{partition:…}` in NATS_SUBJECT divides a collection's events. */
export class Partitions {
  /**
   * @param {string} pattern The subject filter with `{partition}` in the partition's place.
   * @param {number} count
   * @param {string} field The PATH of `{partition:N:PATH}`, whose value is in the header `Mnc-Key`.
   */
  constructor(pattern, count, field = "") {
    this.pattern = pattern;
    this.count = count;
    this.field = field;
    /** The filter for events of the whole collection, such as drops and snapshot boundaries. */
    this.drops = this.filter("k:null");
  }

  /** @param {number | string} token */
  filter(token) {
    return this.pattern.replace("{partition}", String(token));
  }

  /**
   * Say whether an event was published with these partitions.
   *
   * @param {JsMsg} event
   */
  fit({ headers, subject }) {
    if (this.count === 1 || headers?.has("Nats-Marker-Reason")) return true;
    const key = headers?.get("Mnc-Key") || headers?.get("Mnc-Id") || "";
    if (key && headers?.get("Mnc-Key-Field") !== this.field) return false;
    const number = crc32(key) % this.count;
    return covers(this.filter(number), subject) || covers(this.drops, subject);
  }
}

/**
 * node:zlib has this function only since Node 20.15.
 *
 * @param {string} text
 */
function crc32(text) {
  let crc = ~0;
  for (const byte of Buffer.from(text)) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  return ~crc >>> 0;
}

/**
 * @param {string} events
 * @param {{token: number, count: number, field?: string}} [setting]
 */
function partitionsIn(events, setting) {
  const tokens = events.split(".");
  if (!setting || setting.token >= tokens.length) return undefined;
  tokens[setting.token] = "{partition}";
  return new Partitions(tokens.join(".").replace(/(\.\*)+$/, ".>"), setting.count, setting.field);
}

/**
 * @typedef {{filter?: string, count?: number, field?: string, until: number}} Period
 * @param {{since: number, periods?: Period[], former?: Period[]}} noted An old marker has no `periods`.
 * @param {Partitions} [present]
 * @returns {PartitionHistory}
 */
function historyIn({ since, former = [], periods = former }, present) {
  const history = { sinceSeq: since, othersUntilSeq: 0, keyedUntilSeq: 0, keyedField: "" };
  if ([present, ...periods].every((it) => (it?.count ?? 1) === 1)) return history; // only the subjects have changed
  for (const { filter, count, field = "", until } of periods) {
    const isSame = present && filter === present.pattern && count === present.count && field === present.field;
    if (!isSame) history.othersUntilSeq = Math.max(history.othersUntilSeq, until);
    if (field && until > history.keyedUntilSeq) {
      [history.keyedUntilSeq, history.keyedField] = [until, field];
    }
  }
  return history;
}

/**
 * @param {JsMsg} marker
 * @param {string} stream
 * @returns {Publication}
 */
export function publicationIn(marker, stream) {
  const name = marker.subject.slice(marker.subject.indexOf(".") + 1);
  const fields = parseObject(marker.data) ?? {};
  const { events = `${stream}.${name}.*.*`, previous, database = "", settings } = fields;
  // A marker keeps its subject when the default database changes, but the events don't.
  const names = [name, name.split("%2E").slice(1).join("%2E"), `${escape(database)}%2E${name}`];
  const [, second, ...rest] = events.split(".");
  const subject = names.includes(second) ? `${stream}.${second}.>` : events;
  const hasLink = typeof previous === "number";
  const partitions = partitionsIn(events, settings?.partitions ?? settings?.keyPartitions);
  return {
    subject,
    link: hasLink ? { events: subject, previous: resolveLink(previous, marker.seq) } : NO_LINK,
    omitsDocuments:
      ["off", "whenAvailable"].includes(settings?.fullDocument) ||
      String(settings?.payload).startsWith("field:"),
    partitions,
    history: fields.partitionHistory && historyIn(fields.partitionHistory, partitions),
    exactSubject: names.includes(second) && rest.includes(second) ? events : undefined,
    events: database ? events : undefined,
    database,
  };
}

/**
 * Look for a collection under `name`, which is encoded as in subjects.
 *
 * @param {Api} api
 * @param {string} name
 * @returns {Promise<Publication | null>}
 */
export async function findPublication(api, name) {
  const { stream } = api;
  const LAST = { deliver_policy: "last" };
  const readMarker = async (/** @type {string} */ name) => {
    const subject = `${stream}_position.${name}`;
    const { hasSubject, leader } = await api.streamState(subject);
    const marker = hasSubject ? await api.find(subject, leader, LAST) : null;
    return marker?.data.length ? marker : null;
  };
  const marker = await readMarker(name);
  if (marker) return publicationIn(marker, stream);
  // Subjects omit the default database, and only the messages say which one that is.
  const [database, shortName, ...rest] = name.split("%2E");
  if (!shortName || rest.length) return null;
  try {
    const marker = await readMarker(shortName);
    if (marker) {
      const isSame = escape(parseObject(marker.data)?.database ?? "") === database;
      return isSame ? publicationIn(marker, stream) : null;
    }
    const subject = `${stream}.${shortName}.>`;
    const event = await api.find(subject, (await api.streamState()).leader, LAST);
    const isSame = event && escape(databaseOf(event)) === database;
    return isSame ? { subject, link: NO_LINK, omitsDocuments: false } : null;
  } catch (error) {
    if (error instanceof PermissionDeniedError) return null; // it is somebody else's collection
    throw error;
  }
}

/** @param {JsMsg} event */
function databaseOf({ headers, data }) {
  const source = headers?.get("ce-source");
  return source ? decodeURIComponent(source.split("/")[1]) : (parseObject(data)?.ns?.db ?? "");
}

/**
 * @param {string} stream
 * @param {string} collection
 */
export function warnOfUnpublished(stream, collection) {
  warn(
    `the stream ${stream} has no collection ${collection}: check the name, and that ` +
      "MONGO_WATCH_COLLECTIONS has it; waiting for its first change",
  );
}
