"""Heartbeats are stored among the checkpoints, and found through the index on `_id`."""

import trio
from tests.contract.stores import TOKENS_COLLECTION
from tests.support.servers import skipped_on_mongos

from mnc.mongo.checkpoints.heartbeats import ConnectorConfig, MongoHeartbeats


@skipped_on_mongos("it has no profiler")
async def test_reading_heartbeats_examines_no_other_document(
    mongo_connection, mongo_client, database
):
    """The query for heartbeats uses an index instead of scanning up to 20,000 checkpoints.

    Heartbeats are documents by which connectors that share a checkpoint collection detect each
    other. Every instance reads them every four seconds.
    """
    heartbeats = MongoHeartbeats(mongo_connection, collection=TOKENS_COLLECTION)
    db = mongo_client[database]
    others = [{"kind": "store"}, {"kind": "streams"}, {"stream": "cs"}, {"cluster": "a"}, 7, "z"]
    await trio.to_thread.run_sync(db[TOKENS_COLLECTION].insert_many, [{"_id": it} for it in others])
    for stream in ("0", "cs", "übrige"):
        await heartbeats.write(
            stream,
            "9:00",
            ConnectorConfig(["users"], None),
            streams=(),
            awaits=(),
            conflict=None,
            expired=(),
        )
    await trio.to_thread.run_sync(db.command, {"profile": 2})
    found = await heartbeats.read()
    await trio.to_thread.run_sync(db.command, {"profile": 0})
    assert [it.stream for it in found] == ["0", "cs", "übrige"]
    query = {"command.find": TOKENS_COLLECTION}
    profiled = await trio.to_thread.run_sync(db.system.profile.find_one, query)
    assert profiled["docsExamined"] == 3
