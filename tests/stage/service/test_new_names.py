"""A rename onto a name that nobody has a copy of is a first watch, and obeys MONGO_SNAPSHOT."""

import pytest
import trio
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import codes, running

from mnc.problems import Kind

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


def _reports(instance):
    problems = instance.service.probes.problems
    return [it.sentence for it in problems if it.kind is Kind.CHANGES_UNCERTAIN]


@pytest.mark.parametrize("when", ["later", "at once", "down", "down from the first insert"])
@virtual_time
async def test_a_rename_from_a_watched_name_is_reported_until_its_snapshot(when):
    """It may be a migration, or an archive whose documents would fill the stream."""
    world = World()
    async with running(world, "*"):
        if when != "down from the first insert":
            world.source.insert("orders", 3)
        await _pass(world, 0 if when == "at once" else 5)
        if not when.startswith("down"):
            world.source.rename("orders", "purchases")
            await _pass(world, 10)
    if when == "down from the first insert":
        world.source.insert("orders", 3)
    if when.startswith("down"):
        world.source.rename("orders", "purchases")
    async with running(world, "*") as instance:
        await _pass(world, 10)
        (report,) = _reports(instance)
        assert report.startswith(f"{ns('purchases')} was renamed from {ns('orders')} at ")
        assert "`mnc snapshot`" in report
        assert "exclude it" in report
        assert _published(world, "purchases") == ["rename"]
        await world.checkpoints.requests().snapshot(ns("purchases"))
        await _pass(world, 10)
        assert codes(instance) == []
    assert _published(world, "purchases") == ["rename", *_SNAPSHOT]


@virtual_time
async def test_an_exclusion_ends_the_report_of_an_archive():
    world = World()
    async with running(world, "*") as instance:
        world.source.insert("orders", 3)
        world.source.rename("orders", "orders_2026")
        await _pass(world, 10)
        assert codes(instance) == ["changes_uncertain"]
    async with running(world, "*", "!orders_2026") as instance:
        await _pass(world, 10)
        assert codes(instance) == []


@virtual_time
async def test_a_collection_from_another_database_is_reported():
    world = World()
    async with running(world, "*") as instance:
        world.source.insert("tmpLfwqw.renameCollection", 3)
        world.source.rename("tmpLfwqw.renameCollection", "orders")
        await _pass(world, 10)
        (report,) = _reports(instance)
        assert "was renamed from another database" in report
    assert _published(world, "orders") == ["rename"]


@virtual_time
async def test_the_stored_form_of_a_reported_rename_is_read():
    world = World()
    loss = {"code": "changes_uncertain", "db": "test", "coll": "new", "since": 60, "until": 60}
    update = {"$set": {"lossesById.a": loss | {"renamedFrom": "test.old.v1"}}}
    world.checkpoints.update_one({"_id": {"kind": "losses", "name": "cs"}}, update, upsert=True)
    (stored,) = await world.store.losses.of(ns("new"))
    assert stored.problem.state == "was renamed from test.old.v1 at 1970-01-01T00:01:00Z"


@virtual_time
async def test_the_report_of_a_rename_hides_no_other_loss_of_its_kind():
    """An exclusion or `mnc dismiss` would otherwise look like the remedy for skipped changes."""
    world = World()
    await world.store.losses.record(Kind.CHANGES_UNCERTAIN, ns("purchases"), since_s=1, until_s=2)
    async with running(world, "*") as instance:
        world.source.rename("orders", "purchases")
        await _pass(world, 10)
        assert sorted("was renamed from" in it for it in _reports(instance)) == [False, True]


@pytest.mark.parametrize("snapshot", ["initial", "when_needed"])
@virtual_time
async def test_with_snapshots_a_rename_is_followed_by_its_documents(snapshot):
    world = World()
    async with running(world, "*", mongo_snapshot=snapshot) as instance:
        world.source.insert("orders", 3)
        await _pass(world, 10)
        world.source.rename("orders", "purchases")
        await _pass(world, 10)
        assert codes(instance) == []
    assert _published(world, "purchases") == ["rename", *_SNAPSHOT]


@virtual_time
async def test_a_rename_from_an_excluded_name_is_neither_published_nor_reported():
    world = World()
    async with running(world, "*", "!payments") as instance:
        world.source.insert("payments", 3)
        world.source.rename("payments", "archive")
        await _pass(world, 10)
        assert codes(instance) == []
    assert _published(world, "archive") == ["rename"]


@virtual_time
async def test_a_paused_previous_name_does_not_hold_up_the_new_one():
    world = World()
    world.source.insert("orders", 3)
    async with running(world, "*") as instance:
        await world.checkpoints.requests().pause(ns("orders"))
        await _pass(world, 10)
        world.source.rename("orders", "purchases")
        world.source.write("purchases", operation="update")
        await _pass(world, 10)
        assert len(_reports(instance)) == 1
    assert _published(world, "purchases") == ["rename", "update"]
