// Checks that makeChange writes Mongoose's documents and maps as the driver would store them.
import assert from "node:assert/strict";
import { makeChange } from "mnc-client";
import { Schema, model } from "mongoose";

const fields = { at: Date, tags: [String], items: [{ sku: String }], limits: { type: Map, of: Number } };
const User = model("User", new Schema(fields));
const user = new User({ at: new Date(), tags: ["a"], items: [{ sku: "b" }], limits: { day: 1 } });
const updatedFields = { items: user.items, limits: user.limits, plain: new Map([["c", 2]]) };
const change = makeChange("update", user, { previousDocument: user, updatedFields });

const stored = user.toObject({ flattenMaps: true });
assert.equal(change.key, user.id);
assert.deepEqual([change.bsonDocument, change.bsonPreviousDocument], [stored, stored]);
const { items, limits } = change.document;
assert.deepEqual(change.updatedFields, { items, limits, plain: { c: 2 } });
