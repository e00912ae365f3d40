// Runs the cache and the audit log on `orders`, whose ids have any type:
// `node together.mjs MONGO_URI NATS_URL`. For each line of ids, it prints the cached documents.
import { readFileSync, writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { connect } from "@nats-io/transport-node";
import mongoose from "mongoose";

function importForOrders(name) {
  const recipe = readFileSync(new URL(`${name}.ts`, import.meta.url), "utf8")
    .replace(/"products"|"accounts"/, '"orders"')
    .replace("new Schema({ price: Number })", 'new Schema({ _id: Object }), "orders"')
    .replace("ttl: 60_000", "ttl: 0"); // an expiry would hide a missed change
  const file = new URL(`${name}-${process.pid}.ts`, import.meta.url);
  writeFileSync(file, recipe);
  return import(file);
}

const { EJSON } = mongoose.mongo.BSON;
const [mongoUri, servers] = process.argv.slice(2);
await mongoose.connect(mongoUri);
const nats = await connect({ servers, maxReconnectAttempts: -1 });
const { findProduct, followProducts } = await importForOrders("cache");
const { auditAccounts } = await importForOrders("audit");
const { signal } = new AbortController();
followProducts(nats, signal);
auditAccounts(nats, signal);
for await (const line of createInterface({ input: process.stdin })) {
  console.log(EJSON.stringify(await Promise.all(EJSON.parse(line).map((id) => findProduct(id)))));
}
process.exit();
