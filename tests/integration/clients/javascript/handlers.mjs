// Checks how a worker calls its handler. The stream has one change, of the document 1.
import assert from "node:assert/strict";
import { connect } from "@nats-io/transport-node";
import { WorkerState, work } from "mnc-client";

const connection = await connect({ servers: process.argv[2] });
const state = new WorkerState();
const run = (name, handler, options) =>
  work(connection, "cs", "users", name, handler, { state, retryDelayMs: 1, ...options });

// Any rejection is a failure, a retry gets an unmodified change, and there is no second argument.
for (const [name, error] of Object.entries({
  none: undefined,
  abort: AbortSignal.abort().reason,
})) {
  const calls = [];
  const fail = (change, second = "default") => {
    calls.push(`${change.document._id++} ${second}`);
    return Promise.reject(error);
  };
  await assert.rejects(run(name, fail, { maxAttempts: 2, concurrency: 2 }), (it) => it === error);
  assert.deepEqual(calls, ["1 default", "1 default"]);
  assert.deepEqual([state.phase, state.error], ["failed", error]);
}

// A timeout aborts the signal, and ends the attempt even if the handler ignores that.
let signal;
const hang = (_, given) => new Promise(() => (signal = given));
await assert.rejects(run("hang", hang, { maxAttempts: 1, timeoutMs: 10 }), /exceeded its timeout/);
assert.equal(signal.reason.name, "TimeoutError");
await connection.close();
