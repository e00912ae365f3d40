"""One timer finds the slow batches of all lanes."""

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from trio_util import run_and_cancelling

from mnc.lane.slow_batches import SlowBatches


class _Keeper:
    def __init__(self):
        self.hurried_at = []

    def hurry(self):
        self.hurried_at.append(trio.current_time())


@virtual_time
async def test_a_lane_saves_its_deferred_checkpoint_when_a_batch_takes_over_a_second():
    """A checkpoint write that was postponed to spare MongoDB becomes urgent if NATS is slow.

    A slow batch may be the start of an outage in which the marker expires. A restart would then
    resume from the lagging checkpoint, and publish duplicates. One timer for all lanes requests the
    write when a batch has been unacknowledged for a second, and never for faster batches.
    """
    batches = SlowBatches()
    quick, first, second, after_a_pause = (_Keeper() for _ in range(4))

    async def store(keeper, begins_at, takes_s):
        await trio.sleep_until(begins_at)
        batches.begin(keeper)
        await trio.sleep(takes_s)
        batches.end(keeper)

    async with run_and_cancelling(batches.run), trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(store, quick, number, 0.9)
        nursery.start_soon(store, first, 2.2, 5)
        nursery.start_soon(store, second, 2.5, 5)
        nursery.start_soon(store, after_a_pause, 100, 5)
    assert quick.hurried_at == []
    hurried_at = first.hurried_at + second.hurried_at + after_a_pause.hurried_at
    assert hurried_at == pytest.approx([3.2, 3.5, 101])


@virtual_time
async def test_the_slow_batch_timer_is_off_while_no_batch_is_in_flight():
    """The timer that detects slow acknowledgements from NATS doesn't wake up an idle process."""
    batches, keeper = SlowBatches(), _Keeper()
    async with run_and_cancelling(batches.run):
        batches.begin(keeper)
        batches.end(keeper)
        await trio.sleep(5)
        assert trio.lowlevel.current_statistics().seconds_to_next_deadline > 3600
