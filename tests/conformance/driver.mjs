// The JavaScript client behind the protocol that harness.py describes.
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { connect, credsAuthenticator } from "@nats-io/transport-node";
import * as mnc from "mnc-client";

const ERRORS = [
  [mnc.HistoryIncompleteError, "history_incomplete"],
  [mnc.ChangesLostError, "changes_lost"],
  [mnc.PermissionDeniedError, "permission_denied"],
  [mnc.DamagedPayloadError, "damaged_payload"],
  [mnc.NoDocumentError, "no_document"],
  [Error, "other"],
];

function describeChange({ operation, action, key = null, id = null, document = null, sequence }) {
  return { operation, action, key, id, document, sequence };
}

const describeMessage = ({ subject, seq }) => ({ subject, sequence: seq });

function report(fields) {
  const exact = (_, value) => (typeof value === "bigint" ? JSON.rawJSON(String(value)) : value);
  console.log(JSON.stringify(fields, exact));
}

const { url, stream, collection, inbox, creds, unreadable, nak, ...options } = JSON.parse(
  process.argv[2],
);
const { host, username: user, password: pass } = new URL(url);
const connection = await connect({
  servers: host,
  ...(creds ? { authenticator: credsAuthenticator(readFileSync(creds)) } : { user, pass }),
  inboxPrefix: inbox,
  maxReconnectAttempts: -1,
  reconnectTimeWait: 100,
  waitOnFirstConnect: true,
});
const requests = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
const batches = collection
  ? mnc.followChanges(connection, stream, collection, { ...options, yieldUnreadable: unreadable })
  : mnc.follow(connection, stream, options);
try {
  for (;;) {
    await requests.next();
    const { changes, messages, position } = (await batches.next()).value;
    if (nak) for (const { message } of changes) message.nak();
    report({ items: changes?.map(describeChange) ?? messages.map(describeMessage), position });
  }
} catch (error) {
  report({ error: ERRORS.find(([type]) => error instanceof type)[1], message: error.message });
}
await connection.close();
