// A CommonJS project's handlers, which narrow a change in several ways, and their mistakes.
import { type Change, type NatsConnection, type Operation, type WorkOptions, work } from "mnc-client";
import type { ObjectId } from "mongodb";

type Order = { _id: ObjectId; at: Date; paidAt?: { $date: string }; items: { sku: string }[] };

export const handlers: ((change: Change<Order>) => unknown)[] = [
  (change) => ("document" in change ? change.document.items.map((it) => it.sku) : change.action),
  (change) => ("key" in change ? change.key.split(":").filter((it) => it) : change.operation),
  (change) => change.document?.items.map((it) => it.sku) ?? change.key,
  (change) => (change.document ? change.document.items : change.key),
  (change) => (change.document === undefined ? change.key : change.document.items),
  ({ key, document }) => new Map<string, Order>().set(key, document),
  // @ts-expect-error
  (change) => "document" in change && change.document.itmes,
  // @ts-expect-error
  (change) => change.document?.itmes,
  // @ts-expect-error
  (change) => change.action === "delete" && change.document.items,
  // @ts-expect-error
  (change) => change.key.toFixed(),
  // @ts-expect-error
  (change) => change.documentKey,
];

export const typed = (nats: NatsConnection) =>
  work<Order>(nats, "cs", "orders", "mailer", ({ bsonDocument }) => {
    const id: ObjectId | undefined = bsonDocument?._id;
    const dates: (Date | undefined)[] = [bsonDocument?.at, bsonDocument?.paidAt];
    // @ts-expect-error
    return [id, dates, bsonDocument?.items[0].skew];
  });

export const untyped = (nats: NatsConnection) =>
  work(nats, "cs", "orders", "mailer", (change) => change.bsonDocument?.customer.name);

export const selections = (names: string[], known: Operation[]): WorkOptions[] => [
  { operations: [] },
  { operations: ["insert", "snapshotEnd", "createIndexes"] },
  { operations: ["update", ...known] },
  { operations: ["delete"] as const },
  { operations: names },
  // @ts-expect-error
  { operations: ["insert", "updte"] },
  // @ts-expect-error
  { operations: ["insrt"] as const },
];

export const misspelt = (nats: NatsConnection) =>
  // @ts-expect-error
  work<Order>(nats, "cs", "orders", "mailer", () => {}, { operations: ["insrt"] });
