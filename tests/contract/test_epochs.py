"""Only the owner with the highest epoch can publish a collection, on real and fake servers."""

import pytest
import trio
from tests.contract.fake_server import on_fake_server_too
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.observer import RecordingObserver
from tests.fakes.source import FakeSource
from tests.fakes.values import NAMESPACE, checkpoint, event
from tests.support.publishers import publisher_of

from mnc.errors import FenceLostError, NotOwnerError, PositionLostError
from mnc.lane.acquire import Acquisition
from mnc.model import SINGLE_INSTANCE, Epoch, StreamSeq
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.position_markers import newest_epoch
from mnc.nats.writers import Batch
from mnc.position.inputs import Policy
from mnc.position.model import Marker
from mnc.telemetry.metrics import Metrics


class _Collection:
    def __init__(self, harness):
        self.harness = harness
        self.store = FakeCheckpointCollection().store()
        self.source = FakeSource()

    async def acquire(self, epoch, *, lost_history="stop"):
        policy = Policy(
            namespace=NAMESPACE,
            epoch=Epoch(epoch),
            lost_history=lost_history,
            after=PositionLostError("lost"),
        )
        acquisition = Acquisition(
            policy=policy,
            source=self.source,
            stream=self.harness.port,
            writer=self.harness.port.open("users"),
            store=self.store,
            metrics=Metrics(),
            observer=RecordingObserver(),
        )
        return await acquisition.run()

    async def owner(self, epoch):
        return publisher_of(
            self.harness.port, reached=(await self.acquire(epoch)).progress, epoch=epoch
        )

    def event(self, number):
        return event(1000 + number, stream=self.harness.name)

    async def stored(self):
        return sum(stored.message_id is not None for stored in await self.harness.stored())


@pytest.fixture
async def collection(in_memory):
    await in_memory.port.ensure()
    return _Collection(in_memory)


async def _mark(harness, collection, reached):
    """Store a position without events."""
    batch = Batch(
        events=(),
        collection=collection,
        marker=Marker(position=reached.position),
        expected_seq=StreamSeq(0),
    )
    await harness.port.publish(batch)


@on_fake_server_too
async def test_a_new_owner_fences_out_the_old_owner_before_publishing_any_event(collection):
    """The new owner rewrites the marker on takeover, so the old owner's next batch fails."""
    old = await collection.owner(1)
    await old.publish([collection.event(1)])
    new = await collection.owner(2)
    assert new.reached.position.epoch == 2
    assert new.reached.position.token == old.reached.position.token
    assert (await collection.harness.port.read_position("users")).progress == new.reached
    with pytest.raises(FenceLostError):
        await old.publish([collection.event(2)])
    assert await collection.stored() == 1


@on_fake_server_too
async def test_an_old_owner_does_not_mistake_the_new_owners_batch_for_its_own(collection):
    """After a takeover, both owners send the same event, and the new owner's copy is stored.

    The old owner then finds that event in the stream. It must fail, rather than conclude that its
    own write succeeded and keep publishing.
    """
    old = await collection.owner(1)
    new = await collection.owner(2)
    await new.publish([collection.event(1)])
    with pytest.raises(FenceLostError):
        await old.publish([collection.event(1), collection.event(2)])
    assert await collection.stored() == 1


@on_fake_server_too
async def test_an_owner_with_an_older_epoch_cannot_reacquire_a_collection(collection):
    """A former owner that restarts its lane finds its successor's epoch in the marker, and fails.

    An epoch is a number that increases each time the leader assigns a collection to an owner.
    """
    await collection.owner(1)
    new = await collection.owner(2)
    for _ in range(3):
        with pytest.raises(NotOwnerError, match="taken over the collection in epoch 2"):
            await collection.owner(1)
    await new.publish([collection.event(1)])
    assert await collection.stored() == 1


@on_fake_server_too
async def test_an_owner_that_restarts_with_the_same_epoch_writes_no_new_marker(collection):
    """A starting owner claims a collection by writing its epoch into the marker, but only once.

    An epoch is a number that increases each time the leader assigns a collection to an owner.
    """
    first = await collection.acquire(3)
    assert await collection.acquire(3) == first
    assert len(await collection.harness.stored()) == 1


@pytest.mark.parametrize(("before", "after"), [(5, 0), (0, 1), (0, 5)])
@on_fake_server_too
async def test_a_single_instance_and_a_cluster_take_over_from_each_other(collection, before, after):
    """A deployment can switch between one instance and a cluster, and the old owner is fenced out.

    Normally only an owner with a higher epoch (assignment number) may take over. A single instance
    always has epoch 0, so it is exempt from that rule.
    """
    old = await collection.owner(before)
    await old.publish([collection.event(1)])
    new = await collection.owner(after)
    assert new.reached.position.epoch == after
    with pytest.raises(FenceLostError):
        await old.publish([collection.event(2)])
    await new.publish([collection.event(2)])
    assert await collection.stored() == 2


async def test_skipping_lost_oplog_history_also_works_without_atomic_batches(unbatched):
    """If a position has left the oplog, mnc can be configured to continue from the present.

    A stream without atomic batches has no markers, so the new position is saved in the checkpoint,
    where the next start finds it.
    """
    collection = _Collection(unbatched)
    owner = await collection.owner(0)
    await owner.publish([collection.event(1)])
    collection.source.tick(seconds=1_700_009_000 - collection.source.now.seconds)
    collection.source.forget()
    renewed = await collection.acquire(0, lost_history="now")
    assert renewed.position.token > owner.reached.position.token
    assert renewed.stream_seq == owner.reached.stream_seq
    assert await collection.acquire(0) == renewed


@on_fake_server_too
async def test_the_newest_epoch_of_a_stream_is_the_highest_among_its_markers(jetstream):
    """Invalid markers are ignored, and a missing or empty stream has epoch 0.

    An epoch is a number that increases each time the leader assigns a collection to an owner. Each
    marker records the epoch of the owner that wrote it.
    """
    api = StreamApi(jetstream.port._session, stream=jetstream.name, timeout_s=5)
    assert await newest_epoch(api) == SINGLE_INSTANCE
    await jetstream.port.ensure()
    assert await newest_epoch(api) == SINGLE_INSTANCE
    for number in range(150):
        epoch = 100 - abs(number - 70)
        await _mark(jetstream, f"c{number}", checkpoint(1, stream_seq=0, epoch=epoch))
    await api.store(f"{jetstream.name}_position.spoilt", b'{"epoch":999}')
    assert await newest_epoch(api) == 100


@on_fake_server_too
async def test_concurrent_position_reads_each_return_their_own_collections_position(jetstream):
    """The reads are batched, so each result must be routed back to the right caller."""
    await jetstream.port.ensure()
    for number in range(1, 20):
        await _mark(jetstream, f"c{number}", checkpoint(number, stream_seq=0))
    found = []

    async def read(number):
        found.append((number, await jetstream.port.read_position(f"c{number}")))

    async with trio.open_nursery() as nursery:
        for number in (*range(21), 7):
            nursery.start_soon(read, number)
    tokens = {number: at and at.position.token for number, at in found}
    expected = {number: checkpoint(number, stream_seq=0).position.token for number in range(1, 20)}
    assert tokens == {**expected, 0: None, 20: None}
    assert len(found) == 22
