// What the types must accept, and what they must reject.
import {
  type Change,
  type DeliveredChange,
  type NatsConnection,
  WorkerState,
  makeChange,
  work,
} from "mnc-client";

type User = { name: string };
declare const connection: NatsConnection;

function handle(change: DeliveredChange<User>) {
  console.log(change.changeId.length, change.collection.length, change.time?.getTime());
  if (change.action === "upsert") change.document.name satisfies string;
  // @ts-expect-error: a user has no such field
  if (change.action === "upsert") change.document.age;
  // @ts-expect-error: a delete has no document
  if (change.action === "delete") change.document.name;
}
handle(makeChange("insert", { _id: 1, name: "Ann" }));
export const fieldsOf = (change: Change) => [change.key, change.id, change.document];

await work(connection, "cs", ["users", "crm.*"], "a", handle, { state: new WorkerState() });
await work(connection, "cs", "users", "a", (it, signal) => it.id ?? signal.aborted, {
  timeoutMs: 1,
});
await work<User>(connection, "cs", "users", "a", (changes) => changes.map(handle), {
  batchSize: 500,
  onGiveUp: (change) => handle(change),
});
await work(connection, "cs", "users", "a", (change) => change.action, {
  onLost: (it) => it.message,
});

const batches = { batchSize: 500, concurrency: 4 };
// @ts-expect-error: the handler gets arrays
await work(connection, "cs", "users", "a", handle, batches);
// @ts-expect-error: the handler gets single changes
await work(connection, "cs", "users", "a", (changes: Change[]) => changes.length);
