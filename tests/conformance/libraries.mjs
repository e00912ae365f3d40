// The JavaScript workers behind the protocol that test_handlers_with_libraries.py describes.
import { AsyncLocalStorage } from "node:async_hooks";
import { connect } from "@nats-io/transport-node";
import axios from "axios";
import { PermanentError, RateLimitError, work } from "mnc-client";

const headers = { Authorization: "Bearer CANARY" };

function toError(status, cause) {
  if (status === 429) return new RateLimitError({ retryAfterMs: 10, cause });
  if (status === 422) return new PermanentError("status 422", { cause });
  return cause ?? new Error(`status ${status}`);
}

async function withFetch(url, signal) {
  const signals = [AbortSignal.timeout(60_000), signal];
  const response = await fetch(url, { headers, signal: AbortSignal.any(signals) });
  if (!response.ok) throw toError(response.status);
}

const LIBRARIES = {
  fetch: withFetch,
  any: (url, signal) => Promise.any([withFetch(url, signal), withFetch(url, signal)]),
  async axios(url, signal) {
    try {
      await axios.get(url, { headers, signal, proxy: false });
    } catch (error) {
      if (!axios.isCancel(error)) throw toError(error.response?.status, error);
    }
  },
};

const { url: servers, workers } = JSON.parse(process.argv[2]);
const connection = await connect({ servers });
const context = new AsyncLocalStorage();

async function run({ name, library, url, timeoutMs, maxAttempts, stops }) {
  const stop = new AbortController();
  let calls = 0;

  function reportAndEdit(step, change) {
    const { attempt, document, eventId, message, payload } = change;
    const ids = [document._id, JSON.parse(Buffer.from(payload)).fullDocument._id];
    ids.push(message.json().fullDocument._id, Number(eventId));
    ids.push(Number(message.headers.get("Nats-Msg-Id")));
    console.log(JSON.stringify({ name, step, attempt, ids, context: context.getStore() }));
    delete document._id;
    message.headers.delete("Nats-Msg-Id");
    for (const bytes of [payload, message.data]) bytes.fill(0);
  }

  async function handle(changes, signal) {
    reportAndEdit("call", changes.pop());
    if (stops) stop.abort();
    await LIBRARIES[library](`${url}/${++calls}`, signal);
    if (!signal.aborted) stop.abort();
  }

  await work(connection, "cs", "users", name, handle, {
    ...{ timeoutMs, maxAttempts, batchSize: 2, batchWaitMs: 1, retryDelayMs: 1 },
    signal: stop.signal,
    orderBy: (change) => reportAndEdit("order", change),
    onGiveUp(change) {
      reportAndEdit("give up", change);
      stop.abort();
    },
  });
}

await Promise.all(workers.map((worker) => context.run(worker.name, run, worker)));
await connection.close();
