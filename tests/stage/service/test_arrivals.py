"""Which collections get a snapshot when `$out` or a rename puts their documents in place."""

import pytest
import trio
from tests.fakes.values import DATABASE, ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import codes, running
from tests.support.soak import variants
from tests.support.two_streams import first_stream

_READS = ["read"] * 3
_SNAPSHOT = ["snapshotBegin", *_READS, "snapshotEnd"]


def _out(world, name):
    """Put three documents in place, as `$out` does."""
    world.source.insert("tmp.agg_out.1", 3)
    world.source.rename("tmp.agg_out.1", name)


def _published(world, name):
    return [event.operation for event in world.stream.events if f".{name}." in event.subject]


async def _run(world, during=lambda: None, *, seconds=30, glob="*", **settings):
    """Run an instance, call `during`, and kill the instance; return its last problems."""
    async with running(world, glob, **settings) as instance:
        during()
        await trio.sleep(seconds)
        return codes(instance)


@pytest.mark.parametrize("snapshot", ["never", "initial"])
@virtual_time
async def test_a_running_snapshot_starts_again_at_a_rename(snapshot):
    """Consumers have discarded its first documents, and would take its end for a complete copy."""
    world = World()
    world.source.insert("prices", 3)
    settings = {"mongo_snapshot": snapshot, "mongo_snapshot_documents_per_s": 1}
    async with running(world, "prices", **settings):
        if snapshot == "never":
            await world.checkpoints.requests().snapshot(ns("prices"))
        while "read" not in _published(world, "prices"):  # noqa: ASYNC110
            await trio.sleep(0.1)
        _out(world, "prices")
        await trio.sleep(30)
    published = _published(world, "prices")
    assert published[published.index("rename") :] == ["rename", *_SNAPSHOT]
    assert published.count("snapshotEnd") == 1


@virtual_time
async def test_listed_operations_publish_neither_a_rename_nor_its_documents():
    world, settings = World(), {"mongo_watch_operations": "insert,update,replace,delete"}
    for _ in range(2):
        assert await _run(world, lambda: _out(world, "report"), **settings) == []
    assert _published(world, "report") == []


@virtual_time
async def test_a_stored_record_of_a_withheld_snapshot_is_a_loss_that_begins_no_snapshot():
    """The collection may be a backup with hidden fields, so an operator has to look at it."""
    world, settings = World(), {"mongo_snapshot": "when_needed"}
    await _run(world, lambda: world.source.write("backup"), **settings)
    before = _published(world, "backup")
    loss = {"code": "snapshot_withheld", "db": DATABASE, "coll": "backup", "since": 1, "until": 1}
    key = {"_id": {"kind": "losses", "name": "cs"}}
    world.checkpoints.update_one(key, {"$set": {"lossesById.a": loss}}, upsert=True)
    assert await _run(world, **settings) == ["changes_uncertain"]
    assert _published(world, "backup") == before
    await world.checkpoints.requests().snapshot(ns("backup"))
    assert await _run(world, **settings) == []


# --- dropped names -------------------------------------------------------------------------------


@pytest.mark.parametrize("pause_s", [3, "down", *variants(0, 14, 60)])
@pytest.mark.parametrize(
    ("snapshot", "operations"),
    [("initial", ["drop", "rename"]), ("when_needed", ["drop", "rename"]), ("when_needed", [])],
)
@virtual_time
async def test_a_dropped_name_gets_one_snapshot_whenever_documents_arrive(
    snapshot, operations, pause_s
):
    settings = {"mongo_snapshot": snapshot, "mongo_watch_operations": ["insert", *operations]}
    world = World()
    _out(world, "report")
    async with running(world, "*", **settings):
        await trio.sleep(10)
        if pause_s != "down":
            world.source.drop("report")
            await trio.sleep(pause_s)
            _out(world, "report")
            await trio.sleep(0.05)
    if pause_s == "down":
        world.source.drop("report")
        _out(world, "report")
    for _ in range(2):
        assert await _run(world, **settings) == []
    assert _published(world, "report") == [*_READS, *operations, *_READS]


@virtual_time
async def test_reading_an_arrival_again_requests_no_second_snapshot():
    """Discovery reads events again after a crash, and a former leader may lag."""
    world, settings = World(), {"mongo_snapshot": "initial", "mongo_watch_operations": "insert"}
    _out(world, "report")
    await _run(world, **settings)
    store = world.checkpoints.store(first_stream("cs"))  # which has discovery's checkpoint
    before = await store.load(ns(""))
    await _run(world, lambda: (world.source.drop("report"), _out(world, "report")), **settings)
    await store.reset(ns(""), before.progress, instead_of=await store.load(ns("")))
    await _run(world, **settings)
    assert _published(world, "report") == _READS * 2
