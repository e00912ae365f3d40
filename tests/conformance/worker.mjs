// The JavaScript worker behind the protocol that services.py describes.
import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";
import { PermanentError, RateLimitError, WorkerState, decode, restoreChange, work } from "mnc-client";

function report(step, change, batch = 1) {
  if (stores) change = restoreChange(JSON.stringify(change));
  const { operation, action, key = "", sequence, attempt, document = null } = change;
  const fields = {
    ...{ step, pid: process.pid, operation, action, key, sequence, attempt, document },
    event_id: change.eventId,
    previous_document: change.previousDocument ?? null,
    updated_fields: change.updatedFields ?? null,
    removed_fields: change.removedFields ?? null,
    database: change.database,
    collection: change.collection,
    change_id: change.changeId,
    unmatched: change.unmatched,
    time_ms: change.time?.getTime() ?? null,
    batch,
  };
  if (!document) fields.payload = new TextDecoder().decode(change.payload);
  if (bson) {
    const typed = { bson_id: change.bsonId ?? null, bson_document: change.bsonDocument ?? null };
    Object.assign(fields, EJSON.serialize(typed, { relaxed: false }));
  }
  writeSync(1, `${JSON.stringify(fields)}\n`);
}

async function handle(argument, signal) {
  const changes = options.batchSize ? argument : [argument];
  for (const change of changes) {
    const document = change.operation === "snapshotEnd" ? { gate: endGate } : change.document;
    const { gate, kills, outage, limit, retryAfterMs, invalid, takesMs, failures = 0 } = document ?? {};
    report("began", change, changes.length);
    while (gate && !existsSync(gate)) await sleep(20, null, { signal });
    if (takesMs) await sleep(takesMs);
    if (kills) process.kill(process.pid, "SIGKILL");
    if (limit && existsSync(limit)) throw new RateLimitError({ retryAfterMs });
    if (invalid) throw new PermanentError("the address is missing");
    const isDown = broken || (outage && existsSync(outage));
    if (isDown || change.attempt <= failures) throw new Error("the mail server is down");
  }
  for (const change of changes) report("handled", change, changes.length);
}

function showPhases(state, shown) {
  if (state.phase !== shown) writeSync(2, `phase: ${state.phase}\n`);
  setTimeout(showPhases, 100, state, state.phase).unref();
}

async function giveUp(change) {
  if (!change.document?.unskippable) return report("skipped", change);
  await connection.flush(); // takes a round trip, in which a premature acknowledgement is sent
  throw new Error("the dead letter was not stored");
}

const { url, collection, name, skips, decodes, broken, stopsIfLost, endGate, bson, orders, stores, ...options } =
  JSON.parse(process.argv[2]);
if (orders) options.orderBy = (change) => change.document.order.toString();
const { EJSON } = bson ? await import("bson") : {};
const { host: servers, username: user, password: pass } = new URL(url);
const reconnects = { maxReconnectAttempts: -1, reconnectTimeWait: 100, waitOnFirstConnect: true };
const connection = await connect({ servers, user, pass, ...reconnects });
if (decodes) {
  const consumer = await jetstream(connection).consumers.get("cs");
  for await (const message of await consumer.consume()) {
    report("handled", await decode(connection, message));
  }
}
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());
writeSync(2, `started: ${process.pid}\n`);
const state = new WorkerState();
showPhases(state);
await work(connection, "cs", collection, name, handle, {
  ...options,
  state,
  onGiveUp: skips ? giveUp : undefined,
  onLost: stopsIfLost ? (loss) => Promise.reject(loss) : undefined,
  signal: stop.signal,
});
await connection.close();
