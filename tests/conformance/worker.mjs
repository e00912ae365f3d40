// The JavaScript worker behind the protocol that services.py describes.
import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";
import { decode, work } from "mnc-client";

function report(step, change) {
  const { operation, action, key = "", sequence, attempt, document = null } = change;
  const fields = {
    ...{ step, pid: process.pid, operation, action, key, sequence, attempt, document },
    event_id: change.eventId,
    previous_document: change.previousDocument ?? null,
    updated_fields: change.updatedFields ?? null,
    removed_fields: change.removedFields ?? null,
  };
  writeSync(1, `${JSON.stringify(fields)}\n`);
}

async function handle(change) {
  const { gate, failures = 0 } = change.document ?? {};
  report("began", change);
  while (gate && !existsSync(gate)) await sleep(20);
  if (change.attempt <= failures) throw new Error("the mail server is down");
  report("handled", change);
}

async function giveUp(change) {
  if (!change.document?.unskippable) return report("skipped", change);
  await connection.flush(); // takes a round trip, in which a premature acknowledgement is sent
  throw new Error("the dead letter was not stored");
}

const { url, collection, name, skips, decodes, ...options } = JSON.parse(process.argv[2]);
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
const onGiveUp = skips ? giveUp : undefined;
await work(connection, "cs", collection, name, handle, {
  ...options,
  onGiveUp,
  signal: stop.signal,
});
await connection.close();
