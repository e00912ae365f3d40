"""The test kits' wait also covers the changes that handlers make meanwhile."""

from itertools import pairwise

import pytest
from tests.fakes.virtual_time import virtual_time
from tests.stage.simulation.player import running_cluster
from tests.stage.simulation.waits import prepared_wait
from tests.stage.simulation.world import Setup

from mnc.commands.waiting import StillBehindError

_CHAIN = ("busy_0", "quiet_0", "tenant_0", "bare_0")


def _handler(world, chain, handled):
    """Return a handler that reacts to a change with a write to the next collection of `chain`."""
    following = dict(pairwise(chain))

    def handle(message):
        stream, collection, *_ = message.subject.split(".")
        if stream == "cs":
            handled.append(collection)
            if collection in following:
                world.write(following[collection])

    return handle


@virtual_time
async def test_a_wait_until_quiet_follows_a_chain_of_handlers_to_its_end():
    async with running_cluster(Setup()) as world:
        handled = []
        async with prepared_wait(world, handle=_handler(world, _CHAIN, handled)) as (wait, _):
            world.write(_CHAIN[0])
            await wait.run_until_quiet(timeout_s=60)
            assert handled == [*_CHAIN]


@virtual_time
async def test_an_endless_chain_only_holds_up_a_wait_until_quiet():
    """Production never becomes quiet, so `mnc wait` must return."""
    async with running_cluster(Setup()) as world:
        handle = _handler(world, ["busy_0", "busy_0"], [])
        async with prepared_wait(world, handle=handle) as (wait, _):
            world.write("busy_0")
            await wait.run(timeout_s=30)
            with pytest.raises(StillBehindError, match="chain of changes seems endless"):
                await wait.run_until_quiet(timeout_s=30)


@virtual_time
async def test_a_chain_that_gets_stuck_is_not_called_endless():
    async with running_cluster(Setup()) as world:
        write_next = _handler(world, _CHAIN[:3], [])

        def handle(message):
            if message.subject.startswith("cs.quiet_0."):
                world.stream.config["max_msgs"] = len(world.stream.messages)
            write_next(message)

        async with prepared_wait(world, handle=handle) as (wait, _):
            world.write(_CHAIN[0])
            with pytest.raises(StillBehindError, match="tenant_0 has"):
                await wait.run_until_quiet(timeout_s=40)
