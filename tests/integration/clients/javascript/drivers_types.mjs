// A change's id has the driver's class, however this file is converted or bundled.
import assert from "node:assert/strict";
import { makeChange, restoreChange } from "mnc-client";
import { ObjectId } from "mongodb";

const change = restoreChange(JSON.stringify(makeChange("insert", { _id: new ObjectId() })));
assert.ok(change.bsonId instanceof ObjectId);
