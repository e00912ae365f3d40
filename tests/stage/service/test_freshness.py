"""The freshness signal never covers a change that the stream hasn't acknowledged."""

import trio
from tests.fakes.values import events
from tests.fakes.virtual_time import virtual_time
from tests.stage.lane.lane_world import make_world
from trio_util import run_and_cancelling

from mnc.capture.route import SharedFrontier
from mnc.model import ResumeToken
from mnc.service.freshness import stored_before_s


@virtual_time
async def test_a_lane_that_is_behind_is_only_current_up_to_its_oldest_waiting_change():
    """Its reader may be much further. Before MongoDB has answered, nothing is known."""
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
        world.stream.suspect_data_loss()
        assert stored_before_s(lane) is None
