"""A collection's writer survives lane restarts, and is closed when the collection is unassigned."""

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.nats_session import DENIED
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from trio_util import run_and_cancelling

from mnc.nats.writers import CollectionWriter


@pytest.fixture
def calls(monkeypatch):
    """Record the calls of `keep_marker` and `close`, as pairs of a name and the writer."""
    calls = []
    monkeypatch.setattr(CollectionWriter, "keep_marker", lambda it, **_: calls.append(("keep", it)))
    monkeypatch.setattr(CollectionWriter, "close", lambda writer: calls.append(("close", writer)))
    return calls


@virtual_time
async def test_a_restarted_lane_reuses_its_writer_until_the_collection_is_unassigned(calls):
    """A collection has one writer, the object that stores its batches and refreshes its marker.

    A second writer after a restart would refresh the same marker too. The writer is closed when the
    instance gives up the collection, or it would leak.
    """
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        world.nats.publish_faults = Script(DENIED)
        world.write("users")
        await trio.sleep(120)
        assert world.is_exact("users")
        process.assign()
        await trio.sleep(10)
    assert [name for name, _ in calls] == ["keep", "keep", "close"]
    assert len({id(writer) for _, writer in calls}) == 1


@virtual_time
async def test_storing_the_start_position_of_a_collection_closes_its_writer(calls):
    """The NATS writer object that is opened just to set up a start position must not leak.

    The leader stores a start position for every collection, even those that others will own.
    """
    process = Process(World())
    async with run_and_cancelling(process.session.run):
        await process.builder.begin(ns("users"))
    assert [name for name, _ in calls] == ["close"]


@virtual_time
async def test_a_collection_that_starts_paused_has_its_marker_renewed(calls):
    """A paused collection's marker is rewritten periodically, even if the pause predates startup.

    Otherwise the marker would expire during a pause that outlasts the stream's `max_age`.
    """
    world = World()
    await Process(world, "users").run_for(1)
    world.checkpoints.ask("users", pause="pause")
    calls.clear()
    await Process(world, "users").run_for(1)
    assert [name for name, _ in calls][:1] == ["keep"]
