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
import { type EnqueuedTaskPromise, Meilisearch, MeilisearchRequestError } from "meilisearch";
import { type Change, ChangesLostError, followChanges } from "mnc-client";
import type { Document as User } from "./users.d.ts";

const STREAM = process.env.NATS_STREAM_NAME || "cs";
const COLLECTION = "users";
const INCOMPLETE = `the index is incomplete: run \`mnc snapshot ${COLLECTION}\``;
const SEARCHABLE: (keyof User)[] = ["name", "city"];

/** The document is nested, because Meilisearch rejects some top-level fields, such as `_vectors`. */
type Entry = {
  key: string;
  /** The snapshot that was running when the entry was written, or an empty string. */
  snapshot: string;
  document: User;
};

/** The only document in the index `users_progress`. */
type Progress = {
  key: "progress";
  position: string;
  /** A random id of the running snapshot, or an empty string. */
  snapshot: string;
  /** Whether changes were lost or unreadable, and no snapshot has repaired the index since. */
  isIncomplete: boolean;
};

const START: Progress = { key: "progress", position: "", snapshot: "", isIncomplete: false };

const [natsUrl, meilisearchUrl] = process.argv.slice(2);
if (!meilisearchUrl) {
  console.error("usage: [MEILISEARCH_API_KEY=...] node index_users.ts NATS_URL MEILISEARCH_URL");
  process.exit(2);
}
const { host, username, password } = new URL(natsUrl);
const [user, pass] = [username, password].map((part) => decodeURIComponent(part) || undefined);
const nats = await connect({ servers: host, user, pass, maxReconnectAttempts: -1 });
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
        latest.set(key, { key, snapshot: progress.snapshot, document: change.document });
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
    await save({ ...START, isIncomplete: true });
  }
}

for (;;) {
  try {
    await follow();
  } catch (error) {
    if (!(error instanceof MeilisearchRequestError)) throw error;
    console.error(`waiting for Meilisearch: ${error.message}`);
  }
  await sleep(1000);
}
