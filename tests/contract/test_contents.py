"""A checkpoint collection is recognised by whichever document mnc writes first."""

from contextlib import aclosing

import trio

from mnc.config import Selection
from mnc.model import NO_MESSAGE, GroupId, GroupRecord, Namespace, ResumeToken
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.group_register import MongoGroupRegister
from mnc.mongo.checkpoints.heartbeats import ConnectorConfig, MongoHeartbeats
from mnc.mongo.discovery.collections import MongoDiscoverySource
from mnc.mongo.discovery.contents import checkpoint_collections
from mnc.position.model import LaneProgress, Position
from mnc.problems import Kind


async def test_checkpoint_collections_are_told_from_similar_and_empty_ones(mongo_connection):
    """Discovery's change stream has the first checkpoint of a known collection, but no data."""
    database = mongo_connection.database
    holding = ["position", "loss", "heartbeat", "group"]
    names = [*holding, "shop_resume_tokens", *(f"missing_{number}" for number in range(20))]
    known = [Namespace(database.name, name) for name in names]
    source = MongoDiscoverySource(mongo_connection, Selection.of(["*"], database=database.name))
    since = (await source.current_token()).cluster_time
    users = Namespace(database.name, "users")

    def store(name):
        return MongoCheckpointStore(mongo_connection, collection=name, stream_of=lambda _: "cs")

    similar = {"_id": {"kind": "store", "stream": "cs"}, "token": "x"}
    await trio.to_thread.run_sync(database["shop_resume_tokens"].insert_one, similar)
    first = LaneProgress(position=Position(token=ResumeToken.before(5)), stream_seq=NO_MESSAGE)
    await store("position").create(users, first)
    await store("loss").losses.record(Kind.STREAM_LOST, users, since_s=1, until_s=2)
    heartbeats = MongoHeartbeats(mongo_connection, collection="heartbeat")
    await heartbeats.ping(ConnectorConfig(["users"], None), streams=["cs"])
    register = MongoGroupRegister(mongo_connection, collection="group", cluster="a", stream="cs")
    await register.store(
        GroupRecord(group=GroupId("g"), generation=1, voters=frozenset(), state=b"")
    )
    found = await checkpoint_collections(mongo_connection, known)
    assert {it.collection for it in found} == {*holding}

    inserted = {}
    async with aclosing(await source.open(known, since=since)) as stream:
        while holding[-1] not in inserted:
            events = (await stream.next_reply(batch_size=100)).events
            inserted |= {it["ns"]["coll"]: None for it in events if it["operationType"] == "insert"}
    assert [*inserted] == holding
