"""A running instance stops a collection that would leak, and repairs copies after a change."""

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import codes, running

_KEY = {"mongo_mask_key": "k" * 16}
_HASH = {"mongo_mask_fields": "email:hash", **_KEY}
_UNSET = {"mongo_pipeline": '[{"$unset": ["fullDocument.a", "fullDocument.b"]}]'}
_PROJECT = {"mongo_pipeline": '[{"$project": {"fullDocument": {"b": 0, "a": 0}}}]'}
_BLANK = {"mongo_pipeline": '[{"$set": {"fullDocument.a": null, "fullDocument.b": null}}]'}


async def _snapshots(world, *, seconds=20, **settings):
    """Run an instance; return how many snapshots it has completed."""

    def count():
        return sum(event.operation == "snapshotEnd" for event in world.stream.events)

    before = count()
    async with running(world, **{"mongo_snapshot": "when_needed"} | settings):
        await trio.sleep(seconds)
    return count() - before


@pytest.mark.parametrize(
    ("before", "after", "snapshots"),
    [
        ({}, {"mongo_exclude_fields": "ssn"}, 1),
        ({}, {"mongo_include_fields": "name"}, 1),
        ({"mongo_exclude_fields": "ssn"}, {}, 1),
        ({"mongo_mask_fields": "email:redact"}, _HASH, 1),
        (_HASH, _HASH | {"mongo_mask_key": "l" * 16}, 1),
        ({}, _KEY, 0),
        ({"mongo_exclude_fields": "a,b"}, {"mongo_exclude_fields": "b,a"}, 0),
        ({}, _UNSET, 1),
        (_BLANK, {}, 1),
        (_BLANK, _UNSET, 1),
        (_UNSET, _PROJECT, 0),
        ({}, {"mongo_pipeline": '[{"$match": {}}]'}, 0),
    ],
)
@virtual_time
async def test_with_when_needed_other_hidden_fields_take_one_snapshot(before, after, snapshots):
    world = World()
    world.source.insert("users", 3)
    assert [await _snapshots(world, **it) for it in (before, after, after)] == [1, snapshots, 0]


@virtual_time
async def test_a_crash_during_the_start_does_not_skip_that_snapshot():
    for milliseconds in range(1, 30, 2):
        world, hiding = World(), {"mongo_exclude_fields": "ssn"}
        world.source.insert("users", 3)
        await _snapshots(world)
        with trio.move_on_after(milliseconds / 1000):
            await _snapshots(world, **hiding)
        await _snapshots(world, **hiding)
        assert [it.operation for it in world.stream.events].count("snapshotEnd") > 1, milliseconds


@virtual_time
async def test_a_checkpoint_that_does_not_know_the_hidden_fields_takes_no_snapshot():
    """Earlier releases have stored such checkpoints, and an upgrade must not repeat documents."""
    world = World()
    world.source.insert("users", 3)
    await _snapshots(world, **_HASH)
    world.checkpoints.set_everywhere("hidingDigest", None)
    assert [await _snapshots(world, **it) for it in (_HASH, {})] == [0, 1]


@virtual_time
async def test_otherwise_the_log_advises_a_snapshot_once():
    world = World()
    with capture_logs() as log:
        for hiding in ({}, _HASH, _HASH):
            assert await _snapshots(world, mongo_snapshot="never", **hiding) == 0
    (advice,) = [line for line in log if line["event"] == "snapshot.advised"]
    assert "mnc snapshot" in advice["remedy"]


_QUERY = {"mongo_query": '{"optedOut": false}'}
_MATCH = {"mongo_pipeline": '[{"$match": {"documentKey._id": {"$ne": 0}}}]'}
_WHEN_NEEDED = {"mongo_snapshot": "when_needed"}
_OUTBOX = {"mongo_watch_operations": "insert"}


@pytest.mark.parametrize(
    ("before", "after", "is_advised"),
    [
        ({}, _QUERY, True),
        (_QUERY, {}, True),
        ({}, {"mongo_ignore_updates_of": "seen"}, True),
        ({"mongo_watch_operations": "insert,update"}, {}, True),
        (_WHEN_NEEDED, _WHEN_NEEDED | _MATCH, True),
        (_WHEN_NEEDED, _WHEN_NEEDED | _QUERY, False),
        (_QUERY, _QUERY, False),
        ({}, {"mongo_full_document": "off"}, False),
        (_OUTBOX, _OUTBOX | _QUERY, False),
    ],
)
@virtual_time
async def test_a_changed_filter_takes_a_snapshot_or_advises_one(before, after, is_advised):
    """Otherwise, copies would silently keep the documents that the filter is meant to remove."""
    world = World()
    with capture_logs() as log:
        for settings in (before, after, after):
            async with running(world, **settings):
                await trio.sleep(10)
                world.write("users")
                await trio.sleep(10)
    advice = [line["reason"] for line in log if line["event"] == "snapshot.advised"]
    assert ["previous filters" in reason for reason in advice] == [True] * is_advised


@virtual_time
async def test_only_the_collection_where_two_sections_meet_stops_and_it_skips_no_change():
    world, hiding = World(), {"match": "*_eu", "mongo_exclude_fields": "ssn"}
    async with running(world, "*", collections=[{"match": "user_*"}, hiding]) as instance:
        world.write("user_eu", "user_us")
        await trio.sleep(20)
        assert codes(instance) == ["field_exposed"]
    assert [event.subject.split(".")[1] for event in world.stream.events] == ["user_us"]
    async with running(world, "*", collections=[hiding, {"match": "user_*"}]) as instance:
        await trio.sleep(20)
        assert codes(instance) == []
    assert world.is_exact("user_eu", "user_us")
