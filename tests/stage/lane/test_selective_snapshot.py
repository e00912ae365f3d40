"""A snapshot with a filter publishes each match once, however long nothing matches."""

import random

import pytest
import trio
from tests.fakes.faults import Script
from tests.fakes.lane_settings import FakeLaneSettings
from tests.fakes.nats_session import LOST_ACK
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from tests.support.soak import seeds

from mnc.config.change_streams import CaptureOptions
from mnc.errors import SourceRefusedError

_QUERY = CaptureOptions(query='{"public": true}')
_MATCHES = [3, 280, 299]


def _world(**options):
    world = World(**options)
    world.source.insert("users", 300)
    return world


def _process(world, options=_QUERY, *, takes_snapshot=True):
    """Return a process in which a search or a chunk takes a second."""
    settings = FakeLaneSettings(options=options)
    if takes_snapshot:
        settings.tell_everything()
    process = Process(world, "users", settings=settings)
    documents = process.builder.documents
    documents.left_out = {*range(300)} - {*_MATCHES}
    documents.window, documents.search_s, documents.delays_s["users"] = 30, 1, 1
    return process


def _reads(world):
    events = world.stream.events
    return [int(it.subject.rpartition(".")[2]) for it in events if it.operation == "read"]


async def _crash_after(process, seconds):
    with trio.move_on_after(seconds):
        await process.run()


@pytest.mark.parametrize(
    ("options", "where"),
    [
        (_QUERY, ""),
        (CaptureOptions(), f'{{"_id": {{"$in": {_MATCHES}}}}}'),
        (CaptureOptions(pipeline='[{"$match": {}}]'), ""),
    ],
    ids=["query", "where", "pipeline"],
)
@virtual_time
async def test_a_snapshot_keeps_its_progress_across_crashes_while_nothing_matches(options, where):
    world = _world()
    async with _process(world, options, takes_snapshot=False) as process:
        await trio.sleep(1)
        await process.snapshot("users", where=where)
    for _ in range(10):
        await _crash_after(_process(world, options, takes_snapshot=False), 2.5)
    assert _reads(world) == _MATCHES
    assert world.marker("users").position.backfill is None


@virtual_time
async def test_a_snapshot_with_a_query_reads_and_counts_only_its_matches():
    async with _process(_world()) as process:
        await trio.sleep(6)
        assert process.lanes["users"].state.documents == 1
        await trio.sleep(20)
        assert process.lanes["users"].ended.messages == len(_MATCHES)
    assert len(process.builder.documents.limits) == 2


@virtual_time
async def test_a_document_that_starts_to_match_during_the_first_search_survives_the_snapshot():
    """Consumers delete each document without a message after the one `snapshotBegin`."""
    world = _world()
    async with _process(world):
        await trio.sleep(0.5)
        world.source.write("users", operation="update", document_id=5)
        await trio.sleep(0.2)
    await _process(world).run_for(30)
    operations = [it.operation for it in world.stream.events]
    assert operations == ["snapshotBegin", "update", "read", "read", "read", "snapshotEnd"]


@virtual_time
async def test_the_matches_of_a_rejected_chunk_are_read_again():
    world = _world()
    process = _process(world)
    process.builder.documents.read_faults = Script(SourceRefusedError("denied"))
    await process.run_for(60)
    assert _reads(world) == _MATCHES


@pytest.mark.parametrize("seed", seeds(3, soak=60))
@virtual_time
async def test_crashes_and_lost_acknowledgements_repeat_no_match_and_no_change(seed):
    rng, world, written = random.Random(seed), _world(duplicate_window_s=0.1), []
    await _crash_after(_process(world), 0.5)
    for _ in range(8):
        world.nats.publish_faults = Script(*rng.choices([None, LOST_ACK], k=3))
        world.nats.mark_faults = Script(*rng.choices([None, LOST_ACK], k=3))
        if rng.random() < 0.5:
            written.append(world.source.write("users", operation="update", document_id=3))
        await _crash_after(_process(world), rng.uniform(0, 4))
    await _process(world).run_for(60)
    assert _reads(world) == _MATCHES
    assert [it.token for it in world.stream.events if it.operation == "update"] == written
