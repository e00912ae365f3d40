"""The real service on fakes, with a MongoDB whose clock follows the virtual time."""

from contextlib import asynccontextmanager

import trio
from tests.stage.single_instance import SingleInstance, watching
from tests.support.two_streams import first_stream, section_for
from trio_util import run_and_cancelling


@asynccontextmanager
async def running(world, *watched, **settings):
    """Yield a started instance, which crashes at the end.

    The world's stream is the instance's second one, unless `settings` have their own sections.
    Its subjects have no partitions, because the fake JetStream has no consumers to read them.
    """
    if "collections" not in settings:
        settings |= {"nats_stream_name": first_stream("cs"), "collections": [section_for("cs")]}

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
