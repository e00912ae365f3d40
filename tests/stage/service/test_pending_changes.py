"""A move publishes the pending changes, whereas a second connector gets no old ones."""

import pytest
import trio
from pymongo.errors import OperationFailure
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.nats import FakeNats
from tests.fakes.source import FakeSource
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.single_instance import SingleInstance, watching

_NAME = {"raft_cluster_name": "shop"}
_NAME_AND_CHECKPOINTS = {**_NAME, "mongo_resume_tokens_collection": "shop_tokens"}


class _Site:
    """One MongoDB with two checkpoint collections, and one NATS account with two streams."""

    def __init__(self, watched):
        self.source, self._watched = FakeSource(), watched
        self.source.tick(seconds=600)
        names = ("cs_resume_tokens", "shop_tokens")
        self.checkpoints = {name: FakeCheckpointCollection(self.source) for name in names}
        for collection in self.checkpoints.values():
            collection.neighbours = self.checkpoints
        self._nats = FakeNats()
        self.source.write("orders")

    def running(self, stream, watched=None, **settings):
        settings = watching(watched or self._watched, nats_stream_name=stream, **settings)
        checkpoints = self.checkpoints[settings.mongo_resume_tokens_collection]
        return SingleInstance(settings, checkpoints=checkpoints, nats=self._nats).running()

    async def wait(self, seconds):
        for _ in range(seconds):
            await trio.sleep(1)
            self.source.tick(seconds=1)

    async def write(self, operation):
        self.source.write("orders", operation=operation)
        await self.wait(2)

    async def pause(self):
        await self.wait(5)
        await self.checkpoints["cs_resume_tokens"].requests().pause(ns("orders"))
        await self.wait(40)

    @property
    def published(self):
        return [event.operation for event in self._nats.stream_named("shop").events]


@pytest.mark.parametrize("watched", ["orders", "*"])
@pytest.mark.parametrize("snapshot", ["never", "when_needed"])
@pytest.mark.parametrize(
    "names",
    [{}, _NAME, {"mongo_resume_tokens_collection": "shop_tokens"}, _NAME_AND_CHECKPOINTS],
    ids=["stream", "and name", "and checkpoints", "all three"],
)
@virtual_time
async def test_a_move_publishes_the_pending_changes_before_its_snapshot(names, snapshot, watched):
    """A handler that skips snapshots, such as a mailer, would otherwise never see them."""
    site = _Site(watched)
    async with site.running("cs"):
        await site.wait(5)
        await site.write("insert")
        await site.wait(15)  # until discovery has saved its position
    await site.write("update")
    async with site.running("shop", mongo_snapshot=snapshot, **names):
        await site.wait(20)
    reads = [] if snapshot == "never" else ["snapshotBegin", "read", "snapshotEnd"]
    assert site.published == ["update", *reads]


@pytest.mark.parametrize("watched", ["orders", "*"])
@virtual_time
async def test_a_quiet_collection_moves_although_its_marker_has_left_the_oplog(watched):
    site = _Site(watched)
    async with site.running("cs"):
        await site.wait(5)
        await site.write("insert")
        site.source.forget()
        await site.wait(70)
    await site.write("update")
    async with site.running("shop", **_NAME_AND_CHECKPOINTS):
        await site.wait(20)
    assert site.published == ["update"]
    assert not await site.checkpoints["shop_tokens"].store("shop").losses.of(ns("orders"))


@virtual_time
async def test_a_collection_that_is_created_during_a_move_is_published_from_its_first_change():
    site = _Site("*")
    async with site.running("cs"):
        await site.wait(15)
    site.source.write("refunds")
    await site.wait(2)
    async with site.running("shop", **_NAME_AND_CHECKPOINTS):
        await site.wait(20)
    assert site.published == ["insert"]


@pytest.mark.parametrize("was_published", [True, False])
@virtual_time
async def test_a_moved_name_keeps_its_snapshot_if_consumers_may_have_a_copy(was_published):
    site = _Site("*")
    async with site.running("cs"):
        await site.wait(5)
        if was_published:
            await site.write("insert")
        await site.wait(15)
    async with site.running("shop"):
        await site.wait(5)
        site.source.write("tmp.agg_out.1")
        site.source.rename("tmp.agg_out.1", "orders")
        await site.wait(10)
    assert ("snapshotEnd" in site.published) == was_published


@pytest.mark.parametrize("watched", ["orders", "*"])
@pytest.mark.parametrize("names", [_NAME, _NAME_AND_CHECKPOINTS], ids=["shared", "own"])
@virtual_time
async def test_a_second_connector_beside_a_paused_one_gets_no_old_events(names, watched):
    site = _Site(watched)
    async with site.running("cs"):
        await site.pause()
        await site.write("update")
        await site.wait(30)
        async with site.running("shop", **names):
            await site.wait(1)
            await site.write("insert")
            await site.wait(20)
    assert site.published == ["insert"]


@pytest.mark.parametrize("is_running", [True, False])
@virtual_time
async def test_a_connector_that_may_only_read_the_other_checkpoints_waits_for_a_heartbeat(
    is_running, monkeypatch
):
    site, write = _Site("orders"), FakeCheckpointCollection.update_one

    def deny_ping(self, query, *args, **kwargs):
        if query["_id"].get("name") == "":
            raise OperationFailure("not authorized", code=13)
        return write(self, query, *args, **kwargs)

    monkeypatch.setattr(FakeCheckpointCollection, "update_one", deny_ping)
    async with site.running("cs") as first:
        await site.pause()
        if not is_running:
            first.stop()
        await site.write("update")
        async with site.running("shop", **_NAME_AND_CHECKPOINTS):
            await site.wait(60)
    assert site.published == ([] if is_running else ["update"])


@virtual_time
async def test_a_collection_that_a_running_connector_has_given_up_continues_in_another():
    site = _Site("orders")
    async with site.running("cs"):
        await site.wait(5)
    await site.write("update")
    async with site.running("cs", "users"), site.running("shop", **_NAME_AND_CHECKPOINTS):
        await site.wait(20)
    assert site.published == ["update"]
