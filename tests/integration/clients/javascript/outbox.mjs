// Runs the code of docs/outbox.md, which the test has saved as shop.mjs and billing.mjs.
import assert from "node:assert/strict";
import { connect } from "@nats-io/transport-node";
import { trace } from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import mongoose from "mongoose";
import { runBilling } from "./billing.mjs";
import { setStatus } from "./shop.mjs";

const [mongoUri, servers] = process.argv.slice(2);
new NodeTracerProvider().register();
await mongoose.connect(mongoUri);
const traceId = () => trace.getActiveSpan()?.spanContext().traceId;
const [slow, quick] = [new mongoose.Types.ObjectId(), new mongoose.Types.ObjectId()];

const sent = [];
for (const order of [slow, quick]) {
  for (const status of ["paid", "shipped"]) {
    await trace.getTracer("shop").startActiveSpan("request", () => {
      sent.push([`order_${status}`, String(order), traceId()]);
      return setStatus(order, status);
    });
  }
}

// The first order's payment takes until the second order is complete.
const [handled, stop, overtaken] = [[], new AbortController(), Promise.withResolvers()];
const nats = await connect({ servers });
await runBilling(nats, stop.signal, async (type, { order }) => {
  if (slow.equals(order) && type === "order_paid") await overtaken.promise;
  if (handled.push([type, order, traceId()]) === 2) overtaken.resolve();
  if (handled.length === sent.length) stop.abort();
});
assert.equal(new Set(sent.map((it) => it[2])).size, sent.length);
assert.deepEqual(handled, [...sent.slice(2), ...sent.slice(0, 2)]);
await Promise.all([nats.close(), mongoose.disconnect()]);
