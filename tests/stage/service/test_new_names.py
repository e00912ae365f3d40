"""A rename onto a name that nobody has a copy of is a first watch, and obeys MONGO_SNAPSHOT."""

from itertools import pairwise

import pytest
import trio
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import codes, running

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
    "between", ["nothing", "delete", "restart", "pause", "forget", "purge", "drop", "retire"]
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
        elif between in {"drop", "retire"}:
            await _drop(world, pause_s=1 if between == "drop" else 90)
            assert (await world.store.load(ns("backup")) is None) == (between == "retire")
        await trio.sleep(0 if between == "drop" else 40)
    if between == "purge":
        world.stream.purge()
    async with running(world, "*"):
        assert await _out(world) == ["rename"]
    assert not any(event.backfill or event.headers for event in world.stream.events)


@pytest.mark.parametrize("pause_s", [None, 1, 90], ids=["replaced", "dropped", "retired"])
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


# --- renames from a watched name -----------------------------------------------------------------


def _published(world, name):
    return [event.operation for event in world.stream.events if f".{name}." in event.subject]


async def _pass(world, seconds):
    for _ in range(seconds):
        world.source.tick(seconds=1)
        await trio.sleep(1)


@pytest.mark.parametrize("names", [["purchases"], ["tmp_orders", "purchases"]])
@pytest.mark.parametrize("when", ["later", "at once", "down", "down from the first insert"])
@virtual_time
async def test_a_published_collection_that_is_renamed_gets_a_snapshot(when, names):
    world = World()

    def rename():
        for previous, name in pairwise(["orders", *names]):
            world.source.rename(previous, name)

    async with running(world, "*"):
        if when != "down from the first insert":
            world.source.insert("orders", 3)
        await _pass(world, 0 if when == "at once" else 5)
        if not when.startswith("down"):
            rename()
            await _pass(world, 10)
    if when == "down from the first insert":
        world.source.insert("orders", 3)
    if when.startswith("down"):
        rename()
    async with running(world, "*") as instance:
        await _pass(world, 10)
        assert codes(instance) == []
    assert _published(world, "purchases") == ["rename", *_SNAPSHOT]


@virtual_time
async def test_that_snapshot_follows_even_after_the_previous_name_was_retired():
    world = World()
    requests = world.checkpoints.requests()
    async with running(world, "*"):
        await _out(world)
        await requests.pause(ns("backup"))
        world.source.insert("orders", 3)
        await _pass(world, 10)
        world.source.rename("orders", "backup")
        await _pass(world, 90)
        assert await world.store.load(ns("orders")) is None
        await requests.resume(ns("backup"))
        await _pass(world, 10)
    assert _published(world, "backup") == ["rename", "rename", *_SNAPSHOT]


@pytest.mark.parametrize("previous", ["excluded", "backup", "untouched"])
@virtual_time
async def test_a_rename_from_a_name_that_was_never_published_publishes_nothing(previous):
    world = World()
    world.source.insert("untouched", 3)
    async with running(world, "*", "!excluded") as instance:
        world.source.insert("excluded", 3)
        await _out(world)
        world.source.rename(previous, "archive")
        await _pass(world, 10)
        assert codes(instance) == []
    assert _published(world, "archive") == ["rename"]


@virtual_time
async def test_two_new_names_that_are_swapped_do_not_wait_for_each_other():
    world = World()
    world.source.insert("a", 3)
    world.source.insert("b", 3)
    async with running(world, "*") as instance:
        for previous, name in pairwise("acba"):
            world.source.rename(previous, name)
        await _pass(world, 10)
        assert codes(instance) == []
    assert [event.operation for event in world.stream.events] == ["rename"] * 6


@virtual_time
async def test_a_rename_from_a_paused_new_name_is_reported_until_that_name_is_resumed():
    world = World()
    world.source.insert("orders", 3)
    async with running(world, "*") as instance:
        await world.checkpoints.requests().pause(ns("orders"))
        await _pass(world, 10)
        world.source.write("orders", operation="update")
        world.source.rename("orders", "purchases")
        await _pass(world, 60)
        assert "was renamed from" in " ".join(instance.service.probes.readiness())
        await world.checkpoints.requests().resume(ns("orders"))
        await _pass(world, 60)
    assert _published(world, "purchases") == ["rename", *_SNAPSHOT]


@pytest.mark.parametrize(
    "section",
    [
        {"mongo_pipeline": '[{"$set": {"fullDocument.password": null}}]'},
        {"nats_payload": "field:status"},
        {"mongo_watch_operations": ["delete"]},
        {"match": "users*", "mongo_watch_operations": ["update", "rename"]},
        {"nats_subject": "{stream}.{collection}.{operation}.{id}.private"},
    ],
)
@virtual_time
async def test_a_rename_that_escapes_a_section_is_reported_instead_of_published(section):
    """The copy of the new name lacks its documents, but a snapshot would show the passwords."""
    world, sections = World(), [{"match": "users"} | section]
    async with running(world, "users", "*", collections=sections) as instance:
        world.source.insert("users", 3)
        world.source.rename("users", "users_old")
        await _pass(world, 40)
        assert codes(instance) == ["changes_uncertain"]
    assert _published(world, "users_old") == ["rename"]
