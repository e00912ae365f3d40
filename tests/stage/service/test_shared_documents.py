"""Two connectors that affect each other through their checkpoint collection."""

from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.source import FakeSource
from tests.fakes.values import NAMESPACE, token
from tests.fakes.virtual_time import virtual_time
from trio_util import run_and_cancelling

from mnc.mongo.checkpoints import paced_search
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.heartbeats import ConnectorConfig, MongoHeartbeats, conflicts
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.position.model import LaneProgress, Position
from mnc.position.plan import Adoption
from mnc.service.shared_checkpoints import SharedCheckpointsWatch

_USERS = ConnectorConfig(["users"], None)


@asynccontextmanager
async def _connector(documents, created, config=_USERS, streams=("cs",)):
    async def ask():
        return created

    watch = SharedCheckpointsWatch(
        heartbeats=MongoHeartbeats(documents, collection="tokens"),
        created=dict.fromkeys(streams, ask),
        config=lambda: config,
    )
    async with run_and_cancelling(watch.run):
        yield watch


async def _wait(source, seconds):
    for _ in range(seconds):
        await trio.sleep(1)
        source.tick(seconds=1)


@pytest.mark.parametrize(
    ("created", "first", "second", "is_shared"),
    [
        ("9:05", _USERS, _USERS, True),
        (
            "9:05",
            ConnectorConfig(["users"], "connector"),
            ConnectorConfig(["movies"], "connector"),
            True,
        ),
        ("9:05", ConnectorConfig(["a_*"], None), ConnectorConfig(["b_*"], None), True),
        ("9:05", _USERS, ConnectorConfig(["movies"], None), False),
        ("9:00", _USERS, _USERS, False),
        ("9:00", ConnectorConfig(["a_*"], None), ConnectorConfig(["b_*"], None), True),
        ("9:00", ConnectorConfig(["a_*"], "north"), ConnectorConfig(["test.b_*"], "south"), True),
        ("9:00", ConnectorConfig(["a_*"], "north"), ConnectorConfig(["b_*"], "north"), False),
        (
            "9:00",
            ConnectorConfig(["a_*"], None),
            ConnectorConfig(["office.b_*", "movies"], None),
            False,
        ),
        ("9:00", ConnectorConfig(["a_*", "users"], None), ConnectorConfig(["a_*"], None), False),
    ],
    ids=[
        *("a collection", "a group", "a discovery", "nothing in common", "one NATS"),
        *("globs on one stream", "globs of two clusters", "new globs within a cluster"),
        *("globs in two databases", "the same globs"),
    ],
)
@virtual_time
async def test_connectors_that_conflict_in_a_shared_checkpoint_collection_both_report_it(
    created, first, second, is_shared
):
    """Two separate deployments that use the same documents in MongoDB each report a problem.

    For example, both have a stream `cs` on different NATS servers, and so share checkpoints.
    Without the report, operators couldn't see why `mnc pause` has no effect or why leaders keep
    changing.
    """
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    with capture_logs() as logs:
        async with _connector(documents, "9:00", first) as one:
            async with _connector(documents, created, second) as other:
                await _wait(source, 20 if created != "9:00" else 45)
                assert [bool(it.problems()) for it in (one, other)] == [is_shared] * 2
                assert bool(conflicts(documents, now=documents.now())) == is_shared
            await _wait(source, 100)
            assert not one.problems()
            assert not conflicts(documents, now=documents.now())
    assert [it["event"] for it in logs] == ["positions.shared"] * 2 * is_shared


@virtual_time
async def test_a_restored_stream_is_not_mistaken_for_a_second_connector():
    """Restoring the stream from a backup causes no warning that two connectors share checkpoints.

    Each connector writes a heartbeat to MongoDB, identified by its stream's creation time. A
    restore changes that time and so leaves a second heartbeat, but nothing updates the old one.
    """
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    async with _connector(documents, "9:00"):
        await _wait(source, 20)
    async with _connector(documents, "9:05") as watch:
        for _ in range(60):
            await _wait(source, 1)
            assert not watch.problems()


@virtual_time
async def test_a_rolling_restart_with_other_globs_is_not_reported_as_a_conflict():
    """Old and new instances that overlap for 25 seconds aren't mistaken for two connectors.

    mnc warns if two connectors keep using one stream with different globs. They would share the
    checkpoint of discovery, the change stream that looks for new collections.
    """
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    with capture_logs() as logs:
        async with _connector(documents, "9:00", ConnectorConfig(["b_*"], None)):
            async with _connector(documents, "9:00", ConnectorConfig(["a_*"], None)):
                await _wait(source, 25)
            await _wait(source, 150)
    assert not logs
    (heartbeats,) = documents.find({})
    assert len(heartbeats["usageByDigest"]) == 1


async def _inherit(documents, *, is_paused):
    """Create checkpoints for the streams cs and reports; return the requests for the second."""
    first = LaneProgress(position=Position(token=token(1)), stream_seq=0)
    for stream in ("cs", "reports"):
        place = {"collection": "tokens", "stream_of": lambda _, stream=stream: stream}
        store = MongoCheckpointStore(documents, **place, connector="connector")
        pause = Adoption(stream=None if stream == "cs" else "cs") if is_paused else None
        await store.create(NAMESPACE, first, pause=pause)
    return MongoRequests(documents, **place)


@pytest.mark.parametrize("decide", [MongoRequests.resume, MongoRequests.pause])
@virtual_time
async def test_a_pause_inherited_from_another_connector_is_reported_until_confirmed_or_resumed(
    decide,
):
    """A new connector reports that it copied a pause from another running connector's checkpoint.

    This happens if both use one checkpoint collection with different streams. The new connector
    would otherwise look ready but publish nothing. `mnc pause` or `mnc resume` clears the report.
    """
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    async with _connector(documents, "9:00") as first:
        await _wait(source, 5)
        requests = await _inherit(documents, is_paused=True)
        async with _connector(documents, "9:05", streams=["reports"]) as second:
            await _wait(source, 45)
            assert "mnc resume test.users" in second.problems()[0].reason
            assert conflicts(documents, now=documents.now()) == [second.problems()[0].reason]
            assert not first.problems()
            await decide(requests, NAMESPACE)
            await _wait(source, 5)
            assert not second.problems()
            assert not conflicts(documents, now=documents.now())


_CLUSTER = ConnectorConfig(["users"], "connector")


@pytest.mark.parametrize(
    ("is_paused", "old", "old_s", "new"),
    [
        (False, {}, 200, {}),
        (True, {}, 20, {}),
        (True, {"config": ConnectorConfig(["movies"], None)}, 200, {}),
        (True, {}, 200, {"streams": ["cs", "reports"]}),
        (True, {"config": _CLUSTER, "streams": ["cs", "main"]}, 200, {"config": _CLUSTER}),
    ],
    ids=["no pause", "a rolling restart", "handed over", "a new section", "a slow cluster"],
)
@virtual_time
async def test_a_switch_of_streams_is_not_reported_as_a_conflict_between_connectors(
    is_paused, old, old_s, new
):
    """Moving a collection to another NATS stream causes no warning about a second connector.

    mnc detects other connectors by their heartbeats in MongoDB. Heartbeats for the old stream may
    legitimately continue during a rollout, or for other collections.
    """
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    await _inherit(documents, is_paused=is_paused)
    with capture_logs() as logs:
        async with _connector(documents, "9:00", **{"streams": ["reports", "main"]} | new):
            async with _connector(documents, "9:00", **old):
                await _wait(source, old_s)
            await _wait(source, 100)
    assert not logs


@virtual_time
async def test_heartbeats_do_not_scan_all_checkpoints_each_time(monkeypatch):
    """Two connectors that share a checkpoint collection don't scan it at every heartbeat.

    Connectors detect each other through heartbeats in MongoDB. A connector then searches the
    checkpoints for pauses that it copied from the other one, but only occasionally.
    """
    monkeypatch.setattr(paced_search, "_FEW_DOCUMENTS", 10)
    monkeypatch.setattr(paced_search, "_SCANNED_PER_S", 1)
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    await _inherit(documents, is_paused=False)
    for number in range(200):
        documents.update_one({"_id": number}, {}, upsert=True)
    async with _connector(documents, "9:00"), _connector(documents, "9:05", streams=["reports"]):
        await _wait(source, 10)
        before = documents.examined
        await _wait(source, 60)
    assert documents.examined - before < 200
