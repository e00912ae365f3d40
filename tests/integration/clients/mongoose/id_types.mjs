// Checks the cache recipe with schemas for other types of ids: `node id_types.mjs MONGO_URI NATS_URL`.
import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "@nats-io/transport-node";
import mongoose from "mongoose";

const IDS = {
  String: ["1001", "ann@example.com", "65f0c0ffee65f0c0ffee65f0", "", "x".repeat(300)],
  Number: [0, "42", 1.5],
  BigInt: [7n, 2n ** 60n + 1n],
  Date: [new Date(1000), new Date(1001)],
  '"UUID"': ["550e8400-e29b-41d4-a716-446655440000"],
  '"ObjectId"': ["65F0C0FFEE65F0C0FFEE65F0"],
  "{ shop: String, sku: Number }": [{ shop: "a", sku: 1 }, { shop: "a", sku: 2 }],
};

const [mongoUri, servers] = process.argv.slice(2);
await mongoose.connect(mongoUri);
const nats = await connect({ servers });

async function check([type, ids], number) {
  const recipe = readFileSync("cache.ts", "utf8")
    .replace('model("Product", new Schema({', `model("products${number}", new Schema({ _id: ${type},`)
    .replace('"products"', `"products${number}"`)
    .replace("ttl: 60_000", "ttl: 0");
  writeFileSync(`cache${number}.ts`, recipe);
  const { findProduct, followProducts } = await import(`./cache${number}.ts`);
  const Product = mongoose.model(`products${number}`);
  await Product.insertMany(ids.map((_id) => ({ _id, price: 0 })));
  followProducts(nats, new AbortController().signal);
  let price = 0;
  // The follower's first batch clears the whole cache, so only the second round proves anything.
  for (const _id of [...ids, ...ids]) {
    await findProduct(_id);
    await Product.updateOne({ _id }, { price: ++price });
    for (let waits = 0; (await findProduct(_id)).price !== price; waits++) {
      assert(waits < 1500, `the entry of ${type} ${_id} is stale`);
      await sleep(20);
    }
  }
}

await Promise.all(Object.entries(IDS).map(check));
process.exit();
