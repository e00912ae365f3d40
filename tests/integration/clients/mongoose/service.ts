// A web service around one recipe of docs/mongoose-recipes.md: `node service.ts RECIPE MONGO_URI NATS_URL`.
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { connect } from "@nats-io/transport-node";
import mongoose, { Types } from "mongoose";
import "./race.ts"; // before the models
import { auditAccounts, deleteAccount, setBalance } from "./audit.ts";
import { feed, findProduct, followProducts } from "./cache.ts";
import { joinOrders } from "./join.ts";

const [recipe, mongoUri, servers] = process.argv.slice(2);
await mongoose.connect(mongoUri);
const nats = await connect({ servers, maxReconnectAttempts: -1, reconnectTimeWait: 100 });
const stop = new AbortController();
process.once("SIGTERM", () => stop.abort());

const server = createServer(async (request, response) => {
  const [, verb, hex, by, balance] = String(request.url).split("/");
  if (verb === "feed") return feed(response);
  const id = new Types.ObjectId(hex);
  if (verb === "set") await setBalance(id, Number(balance), by);
  if (verb === "delete") await deleteAccount(id, by);
  response.end(JSON.stringify(verb === "price" ? ((await findProduct(id))?.price ?? null) : null));
}).listen(0, "127.0.0.1", () => console.log(`port ${(server.address() as AddressInfo).port}.`));

await { cache: followProducts, audit: auditAccounts, join: joinOrders }[recipe]!(nats, stop.signal);
server.close();
await Promise.all([nats.close(), mongoose.disconnect()]);
