// Test the contract for the user's functions, and what a worker reads from their errors.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { runInNewContext } from "node:vm";
import { decodeEvent } from "./src/decoding.mjs";
import { detachedMessage } from "./src/delivery.mjs";
import { PermanentError, RateLimitError } from "./src/errors.mjs";
import * as secondCopy from "./src/errors.mjs?second";
import { Calls } from "./src/worker/calls.mjs";
import { toFailure } from "./src/worker/causes.mjs";
import { copyChange } from "./src/worker/copies.mjs";

// --- the two errors ------------------------------------------------------------------------------

const limit = (retryAfterMs) => new RateLimitError({ retryAfterMs });
const invalid = new PermanentError("no address");
class NoAddressError extends PermanentError {}
const endless = new AggregateError([invalid]);
endless.errors.push((endless.cause = endless));

for (const [error, waitMs, isPermanent = false] of [
  [limit(1500), 1500],
  [new RateLimitError("slow down", { retryAfterMs: Infinity }), Infinity],
  ...[undefined, null, -1, NaN, "120", 5n, {}].map((time) => [limit(time), 0]),
  [new RateLimitError(), 0],
  [invalid, null, true],
  [new NoAddressError(), null, true],
  [new secondCopy.PermanentError(), null, true],
  [new secondCopy.RateLimitError({ retryAfterMs: 9 }), 9],
  [new AggregateError([limit(5), new AggregateError([limit(7), invalid])]), 7, true],
  [endless, null, true],
  [new Error("converted", { cause: invalid }), null],
  [Object.assign(new Error("of another library"), { name: "RateLimitError" }), null],
  [Object.assign(new Error("of another library"), { name: "PermanentError" }), null],
  [undefined, null],
]) {
  const failure = toFailure(error);
  assert.deepEqual(failure, { ...failure, error, waitMs, isPermanent });
}
assert.equal(new RateLimitError({ cause: invalid }).cause, invalid);
assert.notEqual(secondCopy.PermanentError, PermanentError);
assert.ok(new NoAddressError() instanceof NoAddressError && !(invalid instanceof NoAddressError));

// --- the report and the log ----------------------------------------------------------------------

const coded = (code, message, cause) =>
  Object.assign(new Error(message, { cause }), { code, headers: "secret" });
const fetchError = (cause) => new TypeError("fetch failed", { cause });
const refused = coded("ECONNREFUSED", "connect ECONNREFUSED");
class APIConnectionError extends Error {}
const unreadable = Proxy.revocable({}, {});
unreadable.revoke();

for (const [error, type, summary] of [
  [new RangeError("two\n  lines"), "RangeError", "RangeError: two lines"],
  [new DOMException("late", "TimeoutError"), "TimeoutError", "TimeoutError: late"],
  ["ann", "string", "'ann'"],
  [undefined, "undefined", "undefined"],
  [{ message: "denied", headers: "secret" }, "object", "Object: denied"],
  [Object.create(null), "object", "Object"],
  [unreadable.proxy, "Error", "an error whose properties can't be read"],
  [endless, "AggregateError", "AggregateError; caused by PermanentError: no address"],
  [runInNewContext("Object.assign(new URIError('x'), { key: 'secret' })"), "URIError", "URIError: x"],
  [coded("ERR_BAD_RESPONSE", "500"), "ERR_BAD_RESPONSE", "Error: 500 (ERR_BAD_RESPONSE)"],
  [
    fetchError(coded("UND_ERR_SOCKET", "closed")),
    "UND_ERR_SOCKET",
    "TypeError: fetch failed; caused by Error: closed (UND_ERR_SOCKET)",
  ],
  [
    new APIConnectionError("down", { cause: coded("OTHER", "closed") }),
    "APIConnectionError",
    "Error: down; caused by Error: closed (OTHER)",
  ],
  [
    new AggregateError([fetchError(refused), fetchError(refused)], "all"),
    "ECONNREFUSED",
    "AggregateError: all; caused by TypeError: fetch failed; caused by Error: connect ECONNREFUSED",
  ],
]) {
  const failure = toFailure(error);
  assert.deepEqual([failure.type, failure.summary], [type, summary]);
  assert.doesNotMatch(failure.text, /secret/);
}
assert.match(toFailure(fetchError(refused)).text, /ECONNREFUSED\n +at .*test-calls/);
const many = new AggregateError(Array.from({ length: 50 }, (_, number) => new Error(number)));
assert.match(toFailure(many).summary, /Error: 9, and 40 more$/);

// --- calls ---------------------------------------------------------------------------------------

const FUNCTIONS = ["handler", "orderBy", "onGiveUp", "onLost"];
const callsOf = (action, options) =>
  new Calls({ ...Object.fromEntries(FUNCTIONS.map((name) => [name, action])), ...options });

const tenant = new AsyncLocalStorage();
const seen = [];
const noteAndLeak = () => {
  seen.push(tenant.getStore());
  tenant.enterWith("of an earlier call");
};
const ofAcme = tenant.run("acme", () => callsOf(noteAndLeak));
for (const name of FUNCTIONS) await tenant.run("globex", () => ofAcme[name]([]));
assert.deepEqual(seen, ["acme", "acme", "acme", "acme"]);

const compiled = () => ({ next() {}, throw() {} });
for (const generator of [function* () {}, async function* () {}, compiled]) {
  for (const name of FUNCTIONS) {
    const { summary } = await callsOf(() => generator())[name]([]);
    assert.match(summary, new RegExp(`${name}.* has returned a generator`));
  }
  const wrapped = callsOf(async () => generator(), { passesSignal: true });
  assert.match((await wrapped.handler([])).summary, /has returned a generator/);
}
for (const result of [[1].values(), { next: 2, throw: 3 }, "text", null]) {
  assert.equal(await callsOf(() => result).handler([]), null);
}
assert.equal(callsOf(() => Promise.reject(invalid)).orderBy({}), "{}");

const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 5);
for (const handler of [block, () => block() && Promise.reject(invalid)]) {
  const failure = await callsOf(handler, { passesSignal: true, timeoutMs: 1 }).handler([]);
  assert.deepEqual([failure.type, failure.isPermanent], ["TimeoutError", false]);
}

// --- edits ---------------------------------------------------------------------------------------

const data = Buffer.from('{"_id":{"shop":"a"}}');
const headers = { "ce-type": "mongodb.insert", "Mnc-Id": "d:(shop=a)" };
const change = decodeEvent(detachedMessage({ subject: "cs.orders", data, headers }), data);
change.message.headers = undefined; // only those of NATS can be copied
const copy = copyChange(change, change.message);
assert.deepEqual(structuredClone(copy), structuredClone(change));
copy.id.shop = copy.document._id.shop = "b";
assert.deepEqual([change.id, change.document._id], [{ shop: "a" }, { shop: "a" }]);
change.document._id.shop = "b";
assert.deepEqual(change.id, { shop: "a" });
