"""Which collections get a snapshot when `$out` or a rename puts their documents in place."""

import pytest
import trio
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import OWN_STREAM, World
from tests.stage.service.health.running import codes, running
from tests.support.soak import variants

_PAYMENTS = {"match": "payments", "mongo_exclude_fields": "card.number"}
_EXPOSING = {
    "collections": [_PAYMENTS],
    "mongo_snapshot": "when_needed",
    "mongo_watch_operations": "insert,drop,rename",
}
_WITHHELD = ["snapshot_withheld"]
_READS = ["read"] * 3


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


async def _with_withheld_backup():
    world = World()
    assert await _run(world, lambda: _out(world, "backup"), **_EXPOSING) == _WITHHELD
    return world


# --- copies that would publish hidden fields -----------------------------------------------------


@pytest.mark.parametrize("killed_after_s", [None, 0.004, 30, *variants(0.002, 0.006, 0.01)])
@virtual_time
async def test_a_copy_is_withheld_until_an_operator_requests_its_snapshot(killed_after_s):
    """Without `killed_after_s`, the copy arrives while no instance runs."""
    world = World()
    if killed_after_s is None:
        await _run(world, **_EXPOSING)
        _out(world, "backup")
    else:
        await _run(world, lambda: _out(world, "backup"), seconds=killed_after_s, **_EXPOSING)
    async with running(world, "*", **_EXPOSING) as instance:
        await trio.sleep(30)
        (problem,) = instance.service.probes.problems
        assert (problem.collection, "card.number" in problem.message) == (ns("backup"), True)
        assert _published(world, "backup") == ["rename"]
        await world.checkpoints.requests().snapshot(ns("backup"), documents_per_s=1)
        while "read" not in _published(world, "backup"):  # noqa: ASYNC110
            await trio.sleep(0.1)
    assert await _run(world, **_EXPOSING) == []
    assert _published(world, "backup") == ["rename", *_READS]


@pytest.mark.parametrize("was_dropped", [False, True])
@virtual_time
async def test_a_copy_is_also_withheld_if_mnc_knows_its_name(was_dropped):
    """A nightly backup replaces the previous one, or follows its drop. Discovery lags the lane."""
    world = World()
    world.source.write("backup")
    world.source.delay_s = lambda stream: 0 if stream.collections else 3
    async with running(world, "*", **_EXPOSING) as instance:
        await trio.sleep(10)
        before = _published(world, "backup")
        if was_dropped:
            world.source.drop("backup")
        _out(world, "backup")
        await trio.sleep(60)
        assert codes(instance) == _WITHHELD
    assert _published(world, "backup") == [*before, *["drop"] * was_dropped, "rename"]


@virtual_time
async def test_a_snapshot_that_waits_when_a_copy_arrives_is_cancelled():
    """For example, the bucket of a collection that was created just before has requested it."""
    world = World()
    await _run(world, lambda: world.source.write("backup"), **_EXPOSING)
    async with running(world, "*", **_EXPOSING) as instance:
        await world.checkpoints.requests().snapshot(ns("backup"))
        _out(world, "backup")
        await trio.sleep(30)
        assert codes(instance) == _WITHHELD
    assert _published(world, "backup") == ["insert", "rename"]


@pytest.mark.parametrize("cause", ["forget", "oplog", "stream", "filter", "move"])
@virtual_time
async def test_no_other_cause_of_a_snapshot_publishes_a_withheld_copy(cause):
    world, settings = await _with_withheld_backup(), dict(_EXPOSING)
    match cause:
        case "forget":
            await world.checkpoints.requests().forget(ns("backup"))
        case "oplog":
            world.source.tick(seconds=600)
            world.source.forget()
        case "stream":
            world.stream.delete()
        case "filter":
            settings["mongo_ignore_updates_of"] = "seen"
        case "move":
            settings["nats_stream_name"] = OWN_STREAM
    assert "snapshot_withheld" in await _run(world, seconds=90, **settings)
    assert "read" not in _published(world, "backup")


@virtual_time
async def test_a_collection_that_appears_during_a_gap_in_the_oplog_is_withheld():
    """Nothing says whether it was created or copied."""
    world = World()
    await _run(world, **_EXPOSING)
    _out(world, "backup")
    world.source.tick(seconds=600)
    world.source.forget()
    assert "snapshot_withheld" in await _run(world, **_EXPOSING)
    assert _published(world, "backup") == []


@virtual_time
async def test_the_problem_ends_with_a_drop_and_pauses_with_an_exclusion():
    world = await _with_withheld_backup()
    async with running(world, "*", "!backup", **_EXPOSING) as instance:
        await trio.sleep(10)
        assert codes(instance) == []
    assert await _run(world, **_EXPOSING) == _WITHHELD
    assert await _run(world, lambda: world.source.drop("backup"), seconds=8, **_EXPOSING) == []
    assert "read" not in _published(world, "backup")


@virtual_time
async def test_collections_that_did_not_arrive_keep_their_snapshot_under_such_a_glob():
    """They exist at the first start, or a wider glob adds them."""
    world = World()
    for name in ("users", "movies"):
        _out(world, name)
    await _run(world, glob="u*", **_EXPOSING)
    assert await _run(world, **_EXPOSING) == []
    assert [_published(world, name) for name in ("users", "movies")] == [_READS, _READS]


@virtual_time
async def test_a_copy_gets_its_snapshot_if_the_top_level_hides_the_field():
    world, settings = World(), _EXPOSING | {"mongo_exclude_fields": "card.number"}
    assert await _run(world, lambda: _out(world, "backup"), **settings) == []
    assert _published(world, "backup") == ["rename", *_READS]


@virtual_time
async def test_an_outbox_that_arrives_by_a_rename_does_not_send_its_messages_again():
    """Its section's `never` applies, and there is no snapshot to withhold."""
    outbox = {"match": "outbox", "mongo_snapshot": "never"}
    for sections in ([outbox], [outbox, _PAYMENTS]):
        world, settings = World(), _EXPOSING | {"collections": sections}
        assert await _run(world, lambda: _out(world, "outbox"), **settings) == []  # noqa: B023
        assert _published(world, "outbox") == ["rename"]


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
    world, settings = World(), {"mongo_snapshot": "initial"}
    _out(world, "report")
    await _run(world, **settings)
    before = await world.store.load(ns(""))
    await _run(world, lambda: (world.source.drop("report"), _out(world, "report")), **settings)
    await world.store.reset(ns(""), before.progress, instead_of=await world.store.load(ns("")))
    await _run(world, **settings)
    assert _published(world, "report") == _READS * 2


@pytest.mark.parametrize("is_down", [False, True])
@virtual_time
async def test_only_a_replacement_warns_that_consumers_have_old_documents(is_down):
    world = World()
    await _run(world)
    if is_down:
        _out(world, "report")
    async with running(world, "*") as instance:
        if not is_down:
            _out(world, "report")
        await trio.sleep(10)
        assert instance.lanes["report"].untold_operations == {}
        _out(world, "report")
        await trio.sleep(10)
        assert instance.lanes["report"].untold_operations == {"rename": 1}
