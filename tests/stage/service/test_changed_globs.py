"""A restart with other globs or another stream loses no change of a watched collection."""

from contextlib import asynccontextmanager

import pytest
import trio
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.nats import FakeNats
from tests.fakes.source import FakeSource
from tests.fakes.values import DATABASE
from tests.fakes.virtual_time import virtual_time
from tests.stage.single_instance import SingleInstance, watching
from trio_util import run_and_cancelling

from mnc.model import Namespace
from mnc.mongo.checkpoints.requests import MongoRequests

_ORDERS = Namespace(database=DATABASE, collection="orders")


class _Servers:
    def __init__(self):
        self.source = FakeSource()
        self.documents = FakeCheckpointCollection(self.source)
        self.nats = FakeNats()

    def stored_in(self, stream):
        return {"connection": self.documents, "collection": "", "stream_of": lambda _: stream}

    def instance(self, watched, stream):
        settings = watching(
            *watched.split(","), nats_stream_name=stream, raft_cluster_name="connector"
        )
        return SingleInstance(settings, checkpoints=self.documents, nats=self.nats)

    @asynccontextmanager
    async def connector(self, watched, stream="cs"):
        """Run a connector, for a while before and after the block."""
        async with self.instance(watched, stream).running() as process:
            await trio.sleep(15)
            yield process
            await trio.sleep(15)

    def published(self, stream):
        return [it.token for it in self.nats.stream_named(stream).events]


@pytest.mark.parametrize("stream", ["cs", "other"])
@pytest.mark.parametrize("later", ["ord*", "orders", "a*,orders"])
@virtual_time
async def test_a_collection_created_during_a_restart_with_other_globs_loses_no_change(
    later, stream
):
    """Both the old and the new settings select the collection, so users expect no gap."""
    servers = _Servers()
    async with servers.connector("*"):
        pass
    servers.source.write("orders")
    servers.source.tick(seconds=5)
    async with servers.connector(later, stream):
        servers.source.write("orders")
    assert servers.published(stream) == servers.source.tokens("orders")


@pytest.mark.parametrize("watched", ["orders", "ord*"])
@virtual_time
async def test_an_oplog_gap_during_a_switch_of_streams_is_counted_in_the_metrics(watched):
    """`mnc` restarts with another NATS stream after an unpublished change has left the oplog.

    The metric for skipped changes counts the gap, whether a name or a glob selects the collection.
    """
    servers = _Servers()
    async with servers.connector(watched):
        servers.source.write("orders")
    servers.source.write("orders")
    servers.source.forget()
    async with servers.connector(watched, "other") as process:
        assert _gaps(process) == 1
    assert not servers.published("other")


@virtual_time
async def test_an_oplog_gap_is_counted_in_the_metrics_before_the_collection_has_an_owner():
    """The metric for oplog gaps also counts a gap that is found before a lane has started.

    mnc restarts with another NATS stream, after the collection's position has left the oplog. It
    finds the gap while storing the collection's start position, which a cluster does before it
    assigns the collection to an instance.
    """
    servers = _Servers()
    async with servers.connector("orders"):
        pass
    servers.source.forget()
    process = servers.instance("orders", "other")
    async with run_and_cancelling(process.session.run):
        await process.builder.begin(_ORDERS)
    assert _gaps(process) == 1


def _gaps(process):
    lines = b"".join(process.metrics.exposition()).decode().splitlines()
    counters = [it for it in lines if it.startswith("mnc_positions_renewed_total")]
    return sum(float(it.split()[-1]) for it in counters if 'collection="orders"' in it)


@virtual_time
async def test_a_newly_watched_collection_starts_at_the_current_time():
    """The previous globs didn't match the collection, so its earlier changes aren't published."""
    servers = _Servers()
    async with servers.connector("a*"):
        pass
    servers.source.write("orders")
    async with servers.connector("a*,orders"):
        pass
    assert not servers.published("cs")


@virtual_time
async def test_a_paused_collection_keeps_its_pending_changes_after_a_switch_of_streams():
    """A change made during a pause is published on resume, even if the NATS stream was changed.

    After the switch, discovery (the search for collections that match a glob) finds the paused
    collection as if it were new. The collection must start where it was paused, and not at
    discovery's later position in the oplog.
    """
    servers = _Servers()
    async with servers.connector("*"):
        servers.source.write("orders")
        await trio.sleep(5)
        await MongoRequests(**servers.stored_in("cs")).pause(_ORDERS)
        await trio.sleep(5)
        servers.source.write("orders")
        servers.source.tick(seconds=5)
    async with servers.connector("*", "other"):
        assert not servers.published("other")
        await MongoRequests(**servers.stored_in("other")).resume(_ORDERS)
    assert servers.published("cs") + servers.published("other") == servers.source.tokens("orders")
