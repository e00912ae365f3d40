// Test the client with what the connector has written to vectors.json.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { mock } from "node:test";
import { follow, followChanges, makeChange, read, restoreChange, toId, toKey, toToken } from "./mnc-client.mjs";
import { Audit } from "./src/audit.mjs";
import { decodeEvent, toChange } from "./src/decoding.mjs";
import { StreamState } from "./src/delivery.mjs";
import { classify } from "./src/outage.mjs";
import { formatPosition, parsePosition } from "./src/position.mjs";
import { publicationIn } from "./src/publication.mjs";
import { collectionEventFilters, isRedundant } from "./src/subsets.mjs";
import { Calls } from "./src/worker/calls.mjs";
import { Entry } from "./src/worker/entry.mjs";
import { Ordering } from "./src/worker/ordering.mjs";
import "./test-calls.mjs";
import "./test-inbox.mjs";
import "./test-integers.mjs";
import "./test-workers.mjs";

const vectors = JSON.parse(readFileSync(new URL("../vectors.json", import.meta.url)));
const types = {
  string: (text) => text,
  int64: (text) => (Number.isSafeInteger(+text) ? +text : BigInt(text)),
  ObjectId: ($oid) => ({ $oid }),
  UUID: ($uuid) => ({ $uuid }),
};
for (const { type, id: text, token, key } of vectors.ids) {
  if (type === "other") {
    assert.throws(() => toKey(+text));
    assert.throws(() => toId(key));
    continue;
  }
  const id = types[type](text);
  assert.deepEqual([toToken(id), toKey(id)], [token, key]);
  if (token.startsWith("h:")) assert.throws(() => toId(key));
  else assert.deepEqual([toId(token), toId(key)], [id, id]);
}
for (const payload of vectors.payloads) {
  const data = new TextEncoder().encode(payload);
  assert.equal(await read(null, data), data);
}

for (const error of vectors.errors) {
  assert.equal(classify(error.status, error.code), error.class, `error ${error.code}`);
}

const toMessage = ({ subject, seq, stored_s, pending, headers, data }) => ({
  subject,
  seq,
  timestampNanos: BigInt(stored_s) * 10n ** 9n,
  info: { pending },
  headers: { has: (name) => name in headers, get: (name) => headers[name] ?? "" },
  data: new TextEncoder().encode(data),
});
for (const it of vectors.changes) {
  const message = toMessage({ ...it, stored_s: 0 });
  const { operation, action, key = "", document = null } = toChange(message, message.data);
  assert.deepEqual({ ...it, operation, action, key, document }, it);
}

for (const it of vectors.orders) {
  const message = toMessage({ ...it, stored_s: 0 });
  const entry = new Entry(message, decodeEvent(message, message.data), "outbox", 0, 1);
  const orderBy = it.has_order_by ? (change) => change.document.order : undefined;
  new Ordering({ orderBy }, new Calls({ orderBy })).setKey(entry, it.lacks_key);
  const outcome = entry.orderFailure ? "error" : entry.key ? entry.orderKey : "barrier";
  assert.deepEqual({ ...it, outcome }, it);
}

const warnings = mock.method(process, "emitWarning", () => {}).mock;
for (const { stored, document, headers } of vectors.stored) {
  const change = restoreChange(JSON.stringify(stored));
  const again = JSON.parse(JSON.stringify(change));
  assert.deepEqual(again, { ...again, ...stored });
  assert.deepEqual([change.document ?? null, change.headers], [document, headers]);
  assert.deepEqual([change.updatedFields, "updatedFields" in change], [undefined, false]);
  assert.equal(warnings.callCount(), "ce-type" in stored.message.headers ? 1 : 0);
}
assert.match(warnings.calls[0].arguments[0], /updatedFields .* orders, .* NATS_PAYLOAD/);
assert.throws(() => restoreChange({ document: {} }), /not a stored change/);

for (const { line, ...expected } of vectors.lines) {
  const { action, key, sequence, changeId: id, ...change } = restoreChange(line).toJSON();
  const truncated = change.truncatedArrays ?? null;
  assert.deepEqual({ action, key, sequence, id, payload: change.message.payload, truncated }, expected);
}

for (const { events, subject, isSubset, filters } of vectors.subsets) {
  assert.deepEqual(collectionEventFilters(events, subject, isSubset), filters, subject);
}

for (const { headers, subject, isRedundant: expected } of vectors.views) {
  assert.equal(isRedundant(new Map(Object.entries(headers)), subject), expected, subject);
}

// A misplaced offset would make a follower start at the oldest message.
for (const misplaced of [["1@2"], [{ offset: "1@2" }], [{}, "1@2"], [Promise.resolve({})]]) {
  await assert.rejects(follow(null, "cs", ...misplaced).next(), /option.*position/);
  await assert.rejects(followChanges(null, "cs", "users", ...misplaced).next(), /option.*position/);
}
assert.throws(() => makeChange("update", { _id: 1 }, { updated_fields: {} }), /updatedFields/);

const made = Array.from({ length: 20 }, () => makeChange("insert", { _id: 1 }));
for (const [index, later] of made.slice(1).entries()) {
  assert.ok(made[index].changeId < later.changeId && made[index].sequence < later.sequence);
}

for (const { name, stream, filter, pattern, count, consumers, events, ...it } of vectors.layouts) {
  const { subject, partitions, history } = publicationIn(toMessage({ ...it, stored_s: 0 }), stream);
  assert.deepEqual(history, it.history, name);
  const found = [name, subject, partitions?.pattern ?? "", partitions?.count ?? 0];
  assert.deepEqual(found, [name, filter, pattern, count]);
  for (const { number, filters } of consumers) {
    assert.deepEqual([name, partitions.filter(number), partitions.drops], [name, ...filters]);
  }
  for (const event of events) {
    const fits = partitions.fit(toMessage({ ...event, stored_s: 0 }));
    assert.equal(fits, event.fits, `${name}: ${event.subject}`);
  }
}

const toFact = {
  state: (info) => new StreamState(info),
  marker: (link) => link,
  search: (it) => ({
    oldestSeq: it.oldest_seq,
    oldestSubject: it.oldest_subject,
    newerSeq: it.newer_seq,
  }),
};
for (const { name, subject, position, complete, rounds } of vectors.audits) {
  const start = position ? parsePosition(position) : null;
  const audit = new Audit("cs", subject, start, complete, new StreamState(rounds[0].open));
  for (const [index, { open, start_seq, messages, facts, ...expected }] of rounds.entries()) {
    const where = `${name}, round ${index}`;
    if (open) assert.equal(audit.open(new StreamState(open)), start_seq, where);
    const round = { messages: messages.map(toMessage), isDue: true };
    for (const { kind, value } of facts) {
      assert.equal(audit.judge(round).kind, kind, where);
      round[kind] = toFact[kind](value);
    }
    const { kind, reason = "", deliveries = [] } = audit.judge(round);
    const found = {
      verdict: kind,
      reason,
      delivered: deliveries.map(({ message }) => message.seq),
      position: formatPosition(audit.position),
      anchor_subject: audit.anchorSubject,
    };
    assert.deepEqual({ where, ...found }, { where, ...expected });
  }
}
