"""A rename onto a name that nobody has a copy of is a first watch, and obeys MONGO_SNAPSHOT."""

import pytest
import trio
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import running

_SNAPSHOT = ["snapshotBegin", "read", "read", "read", "snapshotEnd"]


async def _out(world):
    """Put three documents in place, as `$out` does, and wait for what is published."""
    before = len(world.stream.events)
    world.source.insert("tmp.agg_out.1", 3)
    world.source.rename("tmp.agg_out.1", "backup")
    await trio.sleep(20)
    return [event.operation for event in world.stream.events[before:]]


async def _drop(world, *, pause_s):
    world.source.drop("backup")
    for _ in range(pause_s):
        world.source.tick(seconds=1)
        await trio.sleep(1)


@pytest.mark.parametrize(
    "between", ["nothing", "delete", "restart", "pause", "forget", "purge", "drop", "release"]
)
@virtual_time
async def test_a_nightly_backup_is_never_published_by_default(between):
    """It may be the backup of an excluded collection, or large enough to fill the stream."""
    world = World()
    requests = world.checkpoints.requests()
    async with running(world, "*"):
        assert await _out(world) == ["rename"]
        if between == "nothing":
            assert await _out(world) == ["rename"]
        elif between == "delete":
            world.source.write("backup", operation="delete")
        elif between == "pause":
            await requests.pause(ns("backup"))
            await trio.sleep(10)
            await requests.resume(ns("backup"))
        elif between == "forget":
            await requests.forget(ns("backup"))
        elif between in {"drop", "release"}:
            await _drop(world, pause_s=1 if between == "drop" else 90)
            assert (await world.store.load(ns("backup")) is None) == (between == "release")
        await trio.sleep(0 if between == "drop" else 40)
    if between == "purge":
        world.stream.purge()
    async with running(world, "*"):
        assert await _out(world) == ["rename"]
    assert not any(event.backfill or event.headers for event in world.stream.events)


@pytest.mark.parametrize("pause_s", [None, 1, 90], ids=["replaced", "dropped", "released"])
@pytest.mark.parametrize("published_by", ["insert", "snapshot"])
@virtual_time
async def test_a_name_whose_documents_were_published_keeps_its_snapshot(published_by, pause_s):
    world = World()
    async with running(world, "*"):
        await _out(world)
        if published_by == "insert":
            world.source.write("backup")
        else:
            await world.checkpoints.requests().snapshot(ns("backup"))
        await trio.sleep(20)
        if pause_s is not None:
            await _drop(world, pause_s=pause_s)
    if pause_s == 90:
        world.stream.purge()
    async with running(world, "*"):
        assert await _out(world) == ["rename", *_SNAPSHOT]


@virtual_time
async def test_a_document_in_the_batch_of_the_rename_counts_as_published():
    world = World()
    async with running(world, "*"):
        world.source.write("backup")
        assert await _out(world) == ["insert", "rename", *_SNAPSHOT]


@pytest.mark.parametrize(
    ("watched", "settings"), [("backup", {}), ("*", {"mongo_snapshot": "initial"})]
)
@virtual_time
async def test_a_listed_name_or_the_setting_gives_a_new_name_its_snapshot(watched, settings):
    world = World()
    async with running(world, "*"):
        await _out(world)
    async with running(world, watched, **settings):
        assert await _out(world) == ["rename", *_SNAPSHOT]
