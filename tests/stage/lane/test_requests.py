"""How operator requests interact with restarts, drops, faults and each other."""

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.values import NAMESPACE, token, why_unready
from tests.fakes.virtual_time import virtual_time
from tests.stage.lane.lane_world import make_world
from tests.stage.process import OWN_STREAM, Process, World
from tests.stage.single_instance import watching
from trio_util import run_and_cancelling

from mnc.errors import NatsRefusedError, SourceRefusedError
from mnc.lifecycle import Capturing, Copying, Paused, Starting
from mnc.model import StreamSeq
from mnc.mongo.checkpoints.requests import MongoRequests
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
async def test_a_snapshot_requested_during_another_snapshot_survives_a_restart():
    """A full snapshot is requested while a filtered one is running, and then mnc restarts.

    The filtered snapshot completes after the restart, and the full snapshot follows.
    """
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
async def test_a_change_of_the_rate_that_arrives_as_a_backfill_ends_does_not_repeat_it():
    """The backfill of an outbox would send its messages a second time."""
    world = World()
    world.source.insert("users", 5)
    requests = MongoRequests.of(watching("users"), world.checkpoints)
    async with Process(world, "users") as process:
        await trio.sleep(1)
        await process.snapshot("users", where='{"_id": {"$in": [1, 2, 3]}}', documents_per_s=1)
        await trio.sleep(1)
        running = (await requests.state(NAMESPACE)).partial_snapshot
        await requests.change_rate(NAMESPACE, running.number, 100)
        await trio.sleep(10)
        assert _reads(world) == [1, 2, 3]
        assert (await requests.state(NAMESPACE)).stored.pending.snapshot is not None
        await process.apply_requests()
        await trio.sleep(10)
        assert not (await requests.state(NAMESPACE)).is_copying
    assert _reads(world) == [1, 2, 3]


@virtual_time
async def test_a_collection_stays_paused_after_its_database_is_dropped():
    """The drop deletes the checkpoint while mnc is down, but the marker also records the pause."""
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
async def test_a_new_pause_request_for_a_paused_collection_is_confirmed():
    """A pause request is marked as applied in the checkpoint, even if the lane is already paused.

    This happens if an operator resumes and pauses again so quickly that mnc misses the resume.
    """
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
    """A second `mnc pause` doesn't briefly restart the lane, which would fail the readiness check.

    The lane stays in the Paused state, and starts only if a resume request follows.
    """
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
async def test_a_slow_snapshot_query_does_not_delay_live_changes():
    """Changes are published within 100 ms while a filtered snapshot searches for five minutes."""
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
async def test_a_snapshot_that_mongodb_rejects_does_not_delay_live_changes():
    """The readiness check reports the error, and the snapshot resumes once the cause is fixed."""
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
async def test_snapshots_into_an_unresponsive_stream_do_not_block_other_snapshots():
    """While six snapshots wait for acknowledgements, a snapshot into another stream completes."""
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
        process.before_publish = _never_if_silent
        await trio.sleep(5)
        await process.snapshot("users")
        await trio.sleep(5)
        assert _reads(world) == [1]


async def _never_if_silent(batch):
    if batch.collection.startswith("silent"):
        await trio.sleep_forever()


@virtual_time
async def test_a_lane_does_not_start_if_its_marker_belongs_to_another_database():
    """Two connectors for two databases may have been given the same stream by mistake."""
    world = await make_world()
    marker = Marker(position=Position(token=token(1)), database="north")
    await world.nats.publish(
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
async def test_changing_the_database_in_mongo_uri_skips_no_changes():
    """A collection keeps its position when MONGO_URI is switched to another database.

    Collections outside the database in MONGO_URI get a prefix, so `users` becomes `test.users`. The
    lane resumes from the marker that was stored under the old name.
    """
    world = await make_world()
    first = await world.acquire()
    written = world.source.write("users")
    assert written > first.position.token
    world.checkpoints.drop()
    found = await world.acquire(collection="test.users")
    assert found.position.token == first.position.token


@virtual_time
async def test_a_collection_stays_paused_when_the_database_in_mongo_uri_changes():
    """The checkpoint stays behind in the old database, but the marker also records the pause."""
    world = await make_world()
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
async def test_an_old_cancel_request_does_not_cancel_the_snapshot_after_a_rename():
    """An earlier request to cancel a snapshot, still in the checkpoint, doesn't affect a new one.

    Renaming `staging` to the watched name `users` starts a snapshot, because MongoDB emits no
    events for the documents that arrive with a rename.
    """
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
