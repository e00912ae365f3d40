// Handlers for the client 1.2, which must keep compiling.
import { type Change, type DeliveredChange, type NatsConnection, makeChange, work } from "mnc-client";
import type { Collection, ObjectId } from "mongodb";

interface Order { total: number; items: string[] }
type Payment = { cards: string[] } | { iban: string };
type Handlers<Document> = ((change: DeliveredChange<Document>) => unknown)[];
declare const nats: NatsConnection, orders: Collection<Order>, field: string;
declare function mail(to: string | undefined): void;

work(nats, "cs", "users", "a", (it) => mail(it.document.email), { operations: ["insert"] });
work(nats, "cs", "users", "a", (it) => mail(it.document?.contact?.email));
work(nats, "cs", "users", "a", (it) => (it.document as Order | undefined)?.total);
work(nats, "cs", "users", "a", (all) => all.map((it) => mail(it.document?.email)), { batchSize: 9 });
work(nats, "cs", "users", "a", (it) => it.bsonDocument?._id?.toHexString());
export const untyped = (it: Change = makeChange("insert", {})) => mail(it.document?.email ?? it.key);

export const typed: Handlers<Order> = [
  (it): ObjectId | undefined => it.bsonDocument?._id,
  (it) => it.bsonPreviousDocument?._id?.toHexString(),
  (it) => it.bsonDocument?.updatedAt?.getTime() ?? it.bsonDocument?.[field],
  (it): Record<string, unknown> | undefined => it.bsonDocument,
  (it) => orders.deleteOne({ _id: it.bsonDocument?._id }),
  ({ bsonDocument }) => {
    const { _id, ...fields } = bsonDocument ?? {};
    return [_id, fields];
  },
];
export const ofUnion: Handlers<Payment> = [(it) => it.bsonDocument?._id];
export const generic = <Document,>(it: DeliveredChange<Document>) => it.bsonDocument?._id;
