"""The freshness signal never covers a change that the stream hasn't acknowledged."""

import trio
from tests.fakes.faults import Script
from tests.fakes.nats_session import NEVER_STORED
from tests.fakes.values import events
from tests.fakes.virtual_time import virtual_time
from tests.stage.lane.lane_world import make_world
from trio_util import run_and_cancelling

from mnc.capture.route import SharedFrontier
from mnc.model import ResumeToken
from mnc.service.freshness import stored_before_s


@virtual_time
async def test_the_freshness_timestamp_stops_at_the_oldest_unpublished_change():
    """`mnc` reports a "freshness" time to consumers, before which every change is in the stream.

    A change that was read but not yet published holds that time back. No time is reported before
    MongoDB has responded, or while the stream is suspected of having lost messages.
    """
    world = await make_world()
    lane, waiting, frontier = world.lane(), events(1, 5), ResumeToken("8265F0C0FF00000001")
    assert stored_before_s(lane) is None
    lane.route.follow(shared := SharedFrontier(lane.route.frontier))
    await lane.route.deliver(waiting)
    shared.advance(frontier)
    oldest_s = waiting[0].token.cluster_time.seconds
    assert stored_before_s(lane) == oldest_s < frontier.cluster_time.seconds
    async with run_and_cancelling(lane.run):
        await trio.sleep(1)
        assert stored_before_s(lane) == frontier.cluster_time.seconds
        world.driver.suspect_data_loss()
        assert stored_before_s(lane) is None


@virtual_time
async def test_the_freshness_timestamp_passes_a_batch_only_after_nats_acknowledges_it():
    """`mnc` reports a "freshness" time to consumers, before which every change is in the stream.

    If that time covered a batch in flight, a consumer would consider itself up to date while it
    lacks those changes.
    """
    world = await make_world()
    world.nats.publish_faults = Script(NEVER_STORED)
    lane, batch, frontier = world.lane(), events(1, 3), ResumeToken("8265F0C0FF00000001")
    lane.route.follow(shared := SharedFrontier(lane.route.frontier))
    await lane.route.deliver(batch)
    shared.advance(frontier)
    async with run_and_cancelling(lane.run):
        await trio.sleep(0.5)  # the attempt times out after a second
        assert len(world.nats.batches) == 1
        assert stored_before_s(lane) == batch[0].token.cluster_time.seconds
        await trio.sleep(60)
        assert stored_before_s(lane) == frontier.cluster_time.seconds
