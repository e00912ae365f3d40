"""Requests of operators beside restarts, drops, faults and one another."""

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.values import NAMESPACE, token, why_unready
from tests.fakes.virtual_time import virtual_time
from tests.stage.lane.lane_world import make_world
from tests.stage.process import OWN_STREAM, Process, World
from trio_util import run_and_cancelling

from mnc.errors import NatsRefusedError, SourceRefusedError
from mnc.lifecycle import Capturing, Copying, Paused, Starting
from mnc.model import StreamSeq
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position
from mnc.position.plan import StayPaused


def _reads(world):
    return [
        int(event.subject.rpartition(".")[2])
        for event in world.stream.events
        if event.operation == "read" and ".users." in event.subject
    ]


@virtual_time
async def test_a_request_during_another_one_survives_a_restart():
    """All documents are published after those that a query selects."""
    world = World()
    world.source.insert("users", 50)
    process = Process(world, "users")
    process.builder.documents.search_s = 5
    async with process:
        await trio.sleep(1)
        await process.snapshot("users", where='{"_id": 7}')
        await trio.sleep(1)
        await process.snapshot("users")
        await trio.sleep(1)
    async with Process(world, "users") as process:
        await trio.sleep(1)
        await process.apply_requests()
        await trio.sleep(1)
    assert _reads(world) == [7, *range(50)]


@virtual_time
async def test_a_pause_outlives_a_drop_of_the_database():
    """The marker says it, too, even if the instance restarts in the same moment."""
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        await process.ask("users", pause="pause")
        await trio.sleep(1)
    world.drop_database()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        world.write("users")
        assert await process.apply_requests() == ["users"]
        await trio.sleep(10)
        assert world.stored("users") == []
        await process.ask("users", pause="resume")
        await trio.sleep(1)
        assert len(world.stored("users")) == 1
    await Process(world, "users").run_for(1)


@virtual_time
async def test_a_pause_right_after_a_resume_is_answered():
    """The owner has seen neither, so nothing has changed for it."""
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        for _ in range(2):
            await process.ask("users", pause="pause")
            await trio.sleep(1)
            assert (await world.store.all_requests())[NAMESPACE].pause == "paused"


@pytest.mark.parametrize("is_resumed", [False, True])
@virtual_time
async def test_a_paused_collection_stays_ready_while_it_confirms_another_pause(is_resumed):
    """A resume may arrive before the lane has read that request."""
    world = World()
    async with Process(world, "users") as process:
        await trio.sleep(1)
        await process.ask("users", pause="pause")
        await trio.sleep(1)
        lifecycle, entered = process.lanes["users"], []
        lifecycle.listener.entered = lambda state: entered.append(type(state))
        await process.ask("users", pause="pause")
        if is_resumed:
            world.checkpoints.ask("users", pause="resume")
        await trio.sleep(1)
        assert entered == ([Starting, Capturing] if is_resumed else [Paused])


@virtual_time
async def test_a_search_that_takes_minutes_delays_no_change():
    """Only the documents wait for it."""
    world = World()
    world.source.write("users", document_id=7)
    process = Process(world, "users")
    process.builder.documents.search_s = 300
    async with process:
        await trio.sleep(1)
        await process.snapshot("users", where='{"_id": 7}')
        for _ in range(20):
            await trio.sleep(10)
            written = world.source.write("users", document_id=8)
            await trio.sleep(0.1)
            assert world.stream.events[-1].token == written
        await trio.sleep(200)
    assert _reads(world) == [7]


@virtual_time
async def test_a_snapshot_that_only_a_person_can_help_delays_no_change():
    """It says so, and goes on by itself once the reason is gone."""
    world = World()
    world.source.insert("users", 100)
    process = Process(world, "users")
    refusal = SourceRefusedError("an _id is too large")
    process.builder.documents.read_faults = Script(None, *[refusal] * 3)
    async with process:
        await trio.sleep(1)
        await process.snapshot("users")
        await trio.sleep(5)
        written = world.source.write("users", document_id=5)
        await trio.sleep(0.1)
        assert world.stream.events[-1].token == written
        assert "an _id is too large" in why_unready(process.lanes["users"])
        await trio.sleep(120)
        assert process.is_ready
        assert process.lanes["users"].state == Capturing()
    assert _reads(world) == list(range(100))


@virtual_time
async def test_snapshots_of_a_silent_stream_delay_no_others():
    """However many of them hold documents that nobody takes."""
    world = World()
    names = [f"silent{number}" for number in range(6)]
    for name in names:
        world.source.insert(name, 3000)
    world.source.write("users", document_id=1)
    process = Process(world, *names, "users")
    process.builder.settings.own_streams = dict.fromkeys(names, OWN_STREAM)
    async with run_and_cancelling(process.run):
        await trio.sleep(1)
        for name in names:
            await process.snapshot(name)
        await trio.sleep(0.05)
        assert all(isinstance(process.lanes[name].state, Copying) for name in names)
        process.builder.streams[OWN_STREAM].publish = _never
        await trio.sleep(5)
        await process.snapshot("users")
        await trio.sleep(5)
        assert _reads(world) == [1]


async def _never(_):
    await trio.sleep_forever()


@virtual_time
async def test_a_collection_of_another_database_is_left_alone():
    """Two connectors for two databases may have been given the same stream by mistake."""
    world = await make_world()
    marker = Marker(position=Position(token=token(1)), database="north")
    await world.stream.publish(
        Batch(
            events=(),
            collection="users",
            marker=marker,
            expected_seq=StreamSeq(0),
        )
    )
    before = world.stream.messages
    with pytest.raises(NatsRefusedError, match=f"north, not of {NAMESPACE.database}; .*STREAM_NAM"):
        await world.acquire()
    assert world.stream.messages == before
    assert NAMESPACE in world.checkpoints.saved()  # from which it continues once that is corrected


@virtual_time
async def test_another_database_in_mongo_uri_skips_no_changes():
    """The collection had another name in the stream, whose marker says where it was."""
    world = await make_world(home=NAMESPACE.database)
    first = await world.acquire()
    written = world.source.write("users")
    assert written > first.position.token
    world.checkpoints.drop()
    found = await world.acquire(collection="test.users")
    assert found.position.token == first.position.token


@virtual_time
async def test_a_pause_outlives_another_database_in_mongo_uri():
    """Its checkpoint was in the one before."""
    world = await make_world(home=NAMESPACE.database)
    first = await world.acquire()
    world.checkpoints.ask(NAMESPACE.collection, pause="pause")
    assert await world.acquire() == StayPaused()
    world.checkpoints.drop()
    for _ in range(2):
        assert await world.acquire(collection="test.users") == StayPaused()
    world.checkpoints.ask(NAMESPACE.collection, pause="resume")
    for _ in range(2):
        found = await world.acquire(collection="test.users")
        assert found.position.token == first.position.token


@virtual_time
async def test_an_earlier_cancellation_does_not_end_the_snapshot_after_a_rename():
    """It was about another one, and copies would lack the documents."""
    world = World()
    world.source.insert("staging", 3)
    process = Process(world, "users", snapshot_first=True)
    process.builder.settings.tell_everything()
    async with process:
        await trio.sleep(1)
        world.checkpoints.ask("users", cancel=1)
        world.source.rename("staging", "users")
        await trio.sleep(10)
    assert _reads(world) == [0, 1, 2]
