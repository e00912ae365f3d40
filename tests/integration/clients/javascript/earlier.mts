// A program for the types of an earlier release, which must keep compiling.
import {
  type Change,
  type NatsConnection,
  type WorkOptions,
  followChanges,
  work,
} from "mnc-client";

type User = { name: string };
declare const connection: NatsConnection;

function handle(change: Change<User>, cache = new Map<string, User>()) {
  if ("key" in change) cache.delete(change.key);
  if ("document" in change) cache.set(change.key, { name: change.document.name });
  if ("error" in change) throw new Error(change.error.message);
  if (change.action === "upsert") cache.set(change.key, change.document);
}

const options: WorkOptions<User> = { maxAttempts: 3, onGiveUp: (change) => handle(change) };
await work(connection, "cs", "users", "cache", handle, options);
await work<User>(connection, "cs", "users", "cache", (change) => handle(change));
for await (const { changes } of followChanges<User>(connection, "cs", "users")) handle(changes[0]);

const base = { sequence: 1, eventId: "a", attempt: 1, message: {} as Change["message"] };
handle({ ...base, operation: "delete", action: "delete", key: "1", id: 1 });

export const nameOf = (it: Extract<Change<User>, { action: "upsert" }>) => it.document.name;
export const handler: Parameters<typeof work>[4] = (change) => change.action;
