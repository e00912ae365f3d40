"""A rarely written collection survives a restore if the oplog reaches back to the backup."""

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World

from mnc.model import ClusterTime


async def _pass(world, seconds):
    await trio.sleep(seconds)
    world.source.now = ClusterTime(world.source.now.seconds + seconds, 1)
    return world.source.write("unwatched").cluster_time


@pytest.mark.parametrize("earlier_changes", [0, 1])
@pytest.mark.parametrize("later_changes", [0, 30])
@virtual_time
async def test_restoring_the_stream_republishes_the_changes_since_the_backup(
    earlier_changes, later_changes
):
    """After the stream is restored from a backup, the oplog only has to reach back to that backup.

    The collection rarely changes, so the position in its restored marker has already left the
    oplog. Every change still ends up in the stream exactly once.
    """
    world = World()
    async with Process(world, "countries"):
        await trio.sleep(5)
        world.write("countries", count=earlier_changes)
        backed_up_at = await _pass(world, 600)
        backup = world.stream.back_up()
        await _pass(world, 5)
        world.write("countries")
        await trio.sleep(1)
    async with Process(world, "countries"):
        for _ in range(later_changes):
            await _pass(world, 15)
            world.write("countries")
        await trio.sleep(1)
    world.source.forget(before=backed_up_at)
    for _ in range(2):  # an operator may restore the same backup again
        world.stream.restore(backup)
        await Process(world, "countries").run_for(5)
        assert len(world.stored("countries")) == earlier_changes + 1 + later_changes
        assert world.is_exact("countries")
