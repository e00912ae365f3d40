"""Snapshots on both kinds of stream: how far one is stands in a marker, or in its last event."""

from collections import Counter

import pytest
from tests.fakes.faults import Script
from tests.stage.lane.lane_world import LaneWorld

from mnc.errors import CheckpointUnavailableError, SourceUnavailableError

_AWAY = CheckpointUnavailableError("away")


async def _world(harness):
    """Return a world in which 200 documents are there already."""
    await harness.port.ensure()
    world = LaneWorld(port=harness.port, name=harness.name)
    world.source.insert("users", 200)
    return world


async def _goes_on(harness):
    """Break a snapshot off, lose its checkpoint, and let it go on."""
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


async def test_a_snapshot_goes_on_behind_its_marker(jetstream):
    """The stream alone says how far it is, and nothing is stored twice."""
    await _goes_on(jetstream)


async def test_a_snapshot_goes_on_behind_its_last_event(unbatched):
    """So it is without batches, where a header of the last document says it."""
    await _goes_on(unbatched)


async def test_a_snapshot_may_end_twice_without_batches(unbatched):
    """If the checkpoint can't be written, the next lane finds out that nothing is left."""
    world = await _world(unbatched)
    reached = await world.acquire(snapshot_first=True)
    world.checkpoints.write_faults = lambda: _AWAY
    await world.copy(reached)
    world.checkpoints.write_faults = Script()
    again = await world.acquire(snapshot_first=True)
    assert again.position.backfill.documents == 200
    await world.copy(again)
    assert (await world.acquire(snapshot_first=True)).position.backfill is None
