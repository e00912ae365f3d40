// Keep the Meilisearch index `users` in sync with the collection `users`.
//
// Meilisearch has no transactions, so the position can't be stored atomically with the documents.
// Two rules make up for that, and they suit any such destination:
//
// 1. Every write is idempotent: it replaces or deletes whole documents by key.
// 2. The position is stored only after the destination has confirmed the batch's writes.
//
// After a crash, the last batch is applied again, with the same result. Run one instance at a time.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "@nats-io/transport-node";
import {
  type EnqueuedTaskPromise,
  Meilisearch,
  MeilisearchApiError,
  MeilisearchRequestError,
} from "meilisearch";
import { type Change, ChangesLostError, followChanges } from "mnc-client";
import type { Document as User } from "./users.d.ts";

const STREAM = process.env.NATS_STREAM_NAME || "cs";
const COLLECTION = "users";
const INCOMPLETE = `the index is incomplete: run \`mnc snapshot ${COLLECTION}\``;
const SEARCHABLE: (keyof User)[] = ["name", "city"];
/** An index has room for 65,535 field names, and a map with ids as keys would soon use them up. */
const MAX_FIELDS = 1000;

/** The document is nested, because Meilisearch rejects some top-level fields, such as `_vectors`. */
type Entry = {
  key: string;
  /** The snapshot that was running when the entry was written, or an empty string. */
  snapshot: string;
  document: Partial<User>;
  /** The document's other fields as JSON, if the index has no room for their names. */
  overflow?: string;
};

/** The only document in the index `users_progress`. */
type Progress = {
  key: "progress";
  position: string;
  /** A random id of the running snapshot, or an empty string. */
  snapshot: string;
  /** Whether changes were lost or unreadable, and no snapshot has repaired the index since. */
  isIncomplete: boolean;
  /** The paths of all fields that any entry has had. The index never forgets a name. */
  fields?: string[];
};

const START: Progress = { key: "progress", position: "", snapshot: "", isIncomplete: false };

const [natsUrl, meilisearchUrl] = process.argv.slice(2);
if (!meilisearchUrl) {
  console.error("usage: [MEILISEARCH_API_KEY=...] node index_users.ts NATS_URL MEILISEARCH_URL");
  process.exit(2);
}
const urls = natsUrl
  .split(/\s*,\s*/)
  .map((url) => new URL(url.includes("://") ? url : `nats://${url}`));
const { username, password } = urls.find((url) => url.username) ?? urls[0];
const [user, pass] = [username, password].map((part) => decodeURIComponent(part) || undefined);
const servers = urls.map((url) => url.host);
const nats = await connect({ servers, user, pass, maxReconnectAttempts: -1 });
const search = new Meilisearch({ host: meilisearchUrl, apiKey: process.env.MEILISEARCH_API_KEY });
const entries = search.index<Entry>(COLLECTION);
const progressIndex = search.index<Progress>(`${COLLECTION}_progress`);

/** Wait for a write. Meilisearch only queues it, and runs later writes even if this one fails. */
async function confirm(write: EnqueuedTaskPromise): Promise<void> {
  const task = await write.waitTask({ timeout: 0 });
  if (task.status !== "succeeded") throw new Error(`${task.type}: ${task.error?.message}`);
}

async function save(progress: Progress): Promise<void> {
  await confirm(progressIndex.addDocuments([progress], { primaryKey: "key" }));
}

/** Create both indexes if necessary, and return the stored progress. */
async function load(): Promise<Progress> {
  // This also waits for a position that a killed instance has left in the queue.
  await confirm(progressIndex.updateSettings({ searchableAttributes: ["key"] }));
  // A position is meaningless without the entries, so deleting the index starts over.
  await entries.getRawInfo().catch((error) => {
    if (error.cause?.code !== "index_not_found") throw error;
    return save(START);
  });
  const searchableAttributes = SEARCHABLE.map((field) => `document.${field}`);
  await confirm(
    entries.updateSettings({ searchableAttributes, filterableAttributes: ["snapshot"] }),
  );
  const { results } = await progressIndex.getDocuments();
  return results[0] ?? START;
}

/** Apply a batch to the index, and update `progress` in memory. */
async function apply(changes: Change<User>[], progress: Progress): Promise<void> {
  const latest = new Map<string, Entry | null>(); // null for a deleted document
  const fields = new Set(progress.fields ?? ["_id", ...SEARCHABLE]);

  async function flush(): Promise<void> {
    const stored = [...latest.values()].filter((entry) => entry !== null);
    const deleted = [...latest.keys()].filter((key) => latest.get(key) === null);
    if (stored.length) await confirm(entries.addDocuments(stored, { primaryKey: "key" }));
    if (deleted.length) await confirm(entries.deleteDocuments(deleted));
    latest.clear();
  }

  for (const change of changes) {
    switch (change.action) {
      case "upsert": {
        const key = toEntryKey(change.key);
        latest.set(key, { key, snapshot: progress.snapshot, ...fit(change.document, fields) });
        break;
      }
      case "delete":
        latest.set(toEntryKey(change.key), null);
        break;
      case "clear":
        latest.clear();
        await confirm(entries.deleteAllDocuments());
        break;
      case "unreadable":
        Object.assign(progress, { snapshot: "", isIncomplete: true });
        console.error(`${change.error.message}\n${INCOMPLETE}`);
        break;
      case "snapshot_begin":
        progress.snapshot = randomUUID();
        break;
      case "snapshot_end":
        if (!progress.snapshot) break; // its beginning was missed, so it proves nothing
        await flush();
        await confirm(entries.deleteDocuments({ filter: `snapshot != "${progress.snapshot}"` }));
        Object.assign(progress, { snapshot: "", isIncomplete: false });
        console.error("the index has applied a complete snapshot");
        break;
    }
  }
  await flush();
  progress.fields = [...fields];
}

/** Split a document into the fields whose names fit into the index, and the others. */
function fit(user: User, fields: Set<string>): Pick<Entry, "document" | "overflow"> {
  const fitting: [string, unknown][] = [];
  const others: [string, unknown][] = [];
  for (const field of Object.entries(user)) {
    const added = new Set(pathsOf(...field).filter((path) => !fields.has(path)));
    const fits = fields.size + added.size <= MAX_FIELDS;
    if (fits) for (const path of added) fields.add(path);
    (fits ? fitting : others).push(field);
  }
  const document = Object.fromEntries(fitting);
  if (!others.length) return { document };
  return { document, overflow: JSON.stringify(Object.fromEntries(others)) };
}

/** Return the names that Meilisearch derives from a field, such as `address.city`. */
function pathsOf(path: string, value: unknown): string[] {
  if (typeof value !== "object" || value === null) return [path];
  const inner = Array.isArray(value)
    ? value.flatMap((item) => pathsOf(path, item))
    : Object.entries(value).flatMap(([name, item]) => pathsOf(`${path}.${name}`, item));
  return [path, ...inner];
}

/** Meilisearch allows only letters, digits, `-` and `_` in a primary key. */
function toEntryKey(key: string): string {
  return Buffer.from(key).toString("base64url");
}

async function follow(): Promise<void> {
  const progress = await load();
  if (progress.isIncomplete) console.error(INCOMPLETE);
  const options = {
    position: progress.position,
    complete: !progress.isIncomplete,
    yieldUnreadable: true,
  };
  try {
    for await (const { changes, position } of followChanges<User>(
      nats,
      STREAM,
      COLLECTION,
      options,
    )) {
      await apply(changes, progress);
      await save({ ...progress, position });
    }
  } catch (error) {
    if (!(error instanceof ChangesLostError)) throw error;
    // The entries stay searchable until a snapshot shows which of them are gone.
    console.error(error.message);
    await save({ ...START, isIncomplete: true, fields: progress.fields });
  }
}

/** A gateway answers for an unavailable Meilisearch with an error, which often isn't JSON. */
function isOutage(error: unknown): error is Error {
  if (error instanceof MeilisearchApiError) {
    return error.response.status >= 500 || [408, 429].includes(error.response.status);
  }
  return error instanceof MeilisearchRequestError || error instanceof SyntaxError;
}

for (;;) {
  try {
    await follow();
  } catch (error) {
    if (!isOutage(error)) throw error;
    console.error(`waiting for Meilisearch: ${error.message}`);
  }
  await sleep(1000);
}
