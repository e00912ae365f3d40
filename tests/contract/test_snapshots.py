"""A snapshot's progress is stored in the marker or, without atomic batches, in its last event."""

from collections import Counter

import pytest
from tests.fakes.faults import Script
from tests.stage.lane.lane_world import LaneWorld

from mnc.errors import CheckpointUnavailableError, SourceUnavailableError

_AWAY = CheckpointUnavailableError("away")


async def _world(harness):
    """Return a `LaneWorld` whose collection already has 200 documents."""
    await harness.port.ensure()
    world = LaneWorld(harness.port)
    world.source.insert("users", 200)
    return world


async def _goes_on(harness):
    """Interrupt a snapshot, delete its checkpoint, and check that it resumes correctly."""
    world = await _world(harness)
    world.documents.read_faults = Script(None, None, SourceUnavailableError("away"))
    with pytest.raises(SourceUnavailableError):
        await world.copy(await world.acquire(snapshot_first=True))
    world.checkpoints.drop()
    under_way = await world.acquire(snapshot_first=True)
    assert under_way.position.backfill.documents == 160
    await world.copy(under_way)
    ended = await world.acquire(snapshot_first=True)
    assert ended.position.backfill is None
    assert ended.position.token > under_way.position.token
    reads = Counter(it.subject for it in await harness.stored() if ".read." in it.subject)
    assert len(reads) == reads.total() == 200


async def test_an_interrupted_snapshot_resumes_from_its_marker(jetstream):
    """Even if the checkpoint is lost, each document is published exactly once."""
    await _goes_on(jetstream)


async def test_without_atomic_batches_an_interrupted_snapshot_resumes_from_its_last_event(
    unbatched,
):
    """The stream has no markers, so a header of the last event records the progress."""
    await _goes_on(unbatched)


async def test_without_atomic_batches_a_snapshot_completes_on_restart_if_its_checkpoint_failed(
    unbatched,
):
    """A snapshot publishes all documents, but saving its completion in the checkpoint fails.

    The stream has no markers that could record the completion either. So the next run resumes the
    snapshot after its last event, finds no documents left, and completes it.
    """
    world = await _world(unbatched)
    reached = await world.acquire(snapshot_first=True)
    world.checkpoints.write_faults = lambda: _AWAY
    await world.copy(reached)
    world.checkpoints.write_faults = Script()
    again = await world.acquire(snapshot_first=True)
    assert again.position.backfill.documents == 200
    await world.copy(again)
    assert (await world.acquire(snapshot_first=True)).position.backfill is None
