"""The real service on fakes, with a MongoDB whose clock follows the virtual time."""

from contextlib import asynccontextmanager

import trio
from tests.stage.single_instance import SingleInstance, watching
from trio_util import run_and_cancelling


@asynccontextmanager
async def running(world, *watched, **settings):
    """Yield a started instance, which crashes at the end."""

    async def keep_time():
        while True:
            await trio.sleep(5)
            world.source.tick(seconds=5)

    instance = SingleInstance(
        watching(*watched or ["users"], **settings),
        checkpoints=world.checkpoints,
        nats=world.nats,
    )
    async with run_and_cancelling(keep_time), run_and_cancelling(instance.run):
        await trio.sleep(2)
        yield instance


def codes(instance):
    """Return the codes of the instance's problems, except those of severity `info`."""
    return [it.kind.code for it in instance.service.probes.problems if it.kind.severity != "info"]
