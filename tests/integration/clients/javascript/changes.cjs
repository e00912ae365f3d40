// Checks the changes of `makeChange` against the driver. The argument is `require` or `import`.
const assert = require("node:assert/strict");

async function main(load) {
  const { makeChange } = await load("mnc-client");
  const { BSON, Binary, DBRef, Decimal128, Long, ObjectId, Timestamp, UUID } =
    await load("mongodb");
  const large = Long.fromString("-9007199254740993");
  const fields = {
    numbers: [1, 2 ** 53 - 1, large, 0.1234567890123456, 1e300, Infinity, new Decimal128("1.50")],
    text: 'a \\" 12345678901234567890',
    others: [new Date(-1), new Timestamp({ t: 1, i: 2 }), new Binary(Buffer.from("a")), null],
    owner: new DBRef("users", new ObjectId()),
    $price: { large },
  };
  for (const _id of [new ObjectId(), new UUID(), "42", 0, 1.5, large, { large, at: new Date() }]) {
    const document = { _id, ...fields };
    const change = makeChange("replace", document, { previousDocument: document });
    assert.deepEqual(change.bsonId, _id);
    assert.deepEqual(makeChange("delete", null, { id: _id }).bsonId, _id);
    assert.deepEqual(BSON.serialize(change.bsonDocument), BSON.serialize(document));
    assert.deepEqual(change.bsonPreviousDocument, change.bsonDocument);
  }

  const change = makeChange("update", null, {
    id: 1,
    collection: "crm.a.b",
    updatedFields: { a: 1 },
  });
  const { action, key, database, collection, updatedFields } = change;
  assert.deepEqual(
    [action, key, database, collection, updatedFields],
    ["none", "1", "crm", "a.b", { a: 1 }],
  );
  change.collection = "the application's own";
  assert.equal({ ...change }.collection, "the application's own");
  assert.equal(makeChange("drop").action, "clear");
  assert.throws(() => makeChange("isnert"), /not an operation/);
  assert.throws(() => makeChange("delete"), /needs `id`/);
}

main(process.argv[2] === "require" ? require : (name) => import(name));
