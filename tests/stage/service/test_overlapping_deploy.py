"""A deploy starts the new instance beside the old one, and hides a field that the old one shows."""

import pytest
import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import running
from tests.support.soak import variants

_OLD = {"mongo_snapshot": "when_needed"}
_NEW = _OLD | {"mongo_exclude_fields": "written"}


def _exposed(world):
    """Return how many documents of a copy have the hidden value."""
    events = (it for it in world.stream.events if it.operation in {"read", "insert"})
    latest = {event.subject.rpartition(".")[2]: event.payload for event in events}
    return sum(b"written" in payload for payload in latest.values())


@pytest.mark.parametrize("writes", [1, 2, 3, *variants(4, 5, 6)])
@pytest.mark.parametrize("pause_s", [0.3, *variants(4)])
@virtual_time
async def test_no_copy_keeps_the_field_although_nothing_changes_after_the_deploy(writes, pause_s):
    world = World()
    world.source.insert("users", 3)
    async with running(world, **_OLD) as old:
        await trio.sleep(1000)
        async with running(world, **_NEW):
            for number in range(writes):
                await trio.sleep(pause_s)
                world.source.write("users", document_id=10 + number)
            await trio.sleep(pause_s)
            old.stop()
            await trio.sleep(70)
    assert not _exposed(world)


@virtual_time
async def test_the_old_instance_does_not_take_a_quiet_collection_back():
    world = World()
    world.source.insert("users", 3)
    async with running(world, **_OLD):
        await trio.sleep(1000)
        async with running(world, **_NEW):
            await trio.sleep(300)
    assert [event.operation for event in world.stream.events].count("snapshotEnd") == 2
    assert not _exposed(world)
