// Handlers for the client 1.3, which must keep compiling.
import type { Bson } from "mnc-client";
import { type Change, type DeliveredChange, type NatsConnection, makeChange, work } from "mnc-client";
import type { Collection, ObjectId } from "mongodb";

interface Order { total: number; items: string[] }
type Payment = { cards: string[] } | { iban: string };
type Handlers<Document> = ((change: DeliveredChange<Document>) => unknown)[];
declare const nats: NatsConnection, orders: Collection<Order>, field: string;
declare const order: Order;

work(nats, "cs", "users", "a", ({ document: { tags } }) => Array.isArray(tags) && tags.map((it) => it));
work(nats, "cs", "users", "a", (it: Change<Record<string, unknown>>) => it.document);
work(nats, "cs", "users", "a", (it: DeliveredChange<Order>) => it.document.total);

export const typed: Handlers<Order> = [
  (it) => it.bsonDocument?.items.map((item) => item.length),
  (it) => it.bsonDocument && orders.insertOne(it.bsonDocument),
  (it) => it.bsonDocument && orders.updateOne({}, { $set: it.bsonDocument }),
  (it): Order | undefined => it.bsonPreviousDocument,
  (it): Change<{ total: number }> => it,
  (it): Change<unknown> => it,
  (it): Change<any> => it,
  (): Change<Order> => ({ ...makeChange<Order>("insert", order), bsonDocument: order }),
];
export const ofUnion: Handlers<Payment> = [
  ({ bsonDocument: it }) => it && ("cards" in it ? it.cards.map((card) => card) : it.iban),
  (it): Change => it,
  (): Change<Payment> => makeChange<{ iban: string }>("insert", { iban: "" }),
];
export const generic = <Document,>(it: Change<Document>): Bson<Document> | undefined => it.bsonDocument;
