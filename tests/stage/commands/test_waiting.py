"""A wait covers a second stream, and a worker's second partition."""

from contextlib import asynccontextmanager

import pytest
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import running
from tests.stage.simulation.waits import wait_beside_consumer
from tests.support.two_streams import IN_FIRST_STREAM

from mnc.commands.waiting import StillBehindError


@asynccontextmanager
async def _prepared_wait(world, **options):
    async with running(world, "users", IN_FIRST_STREAM) as instance:
        settings = instance.service.probes.settings
        server = world.nats.server
        async with wait_beside_consumer(settings, server, world.checkpoints, **options) as prepared:
            yield prepared


@virtual_time
async def test_a_wait_until_quiet_follows_a_chain_in_the_shorter_of_two_streams():
    world = World()
    handled = []

    def handle(message):
        if message.subject.startswith("cs.users."):
            handled.append(message)
            if len(handled) < 5:
                world.write("users")

    async with _prepared_wait(world, handle=handle) as (wait, _):
        world.write(IN_FIRST_STREAM, count=50)
        world.write("users")
        await wait.run_until_quiet(timeout_s=120)
        assert len(handled) == 5


@virtual_time
async def test_a_silent_partition_holds_up_the_wait_for_its_own_worker_only():
    async with _prepared_wait(World(), names=["slow"]) as (wait, consumer):
        consumer.silent = ["other-1"]
        await wait.run(timeout_s=30)
        consumer.silent = ["slow-1"]
        with pytest.raises(StillBehindError, match="no answer from the consumer slow-1"):
            await wait.run(timeout_s=30)
