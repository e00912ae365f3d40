"""Run `mnc wait` in a simulated cluster, beside a durable consumer that is always a little behind.

The fake JetStream has no consumers, so only the connection of the wait lists this one.
"""

import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

import trio
from tests.fakes.mongo_connection import FakeMongoConnection
from tests.fakes.nats_session import FakeSession
from tests.stage.simulation import invariants
from tests.stage.simulation.world import COLLECTIONS
from trio_util import run_and_cancelling

from mnc.commands.waiting import StillBehindError, Wait

RETURNED = "the wait has returned"

_BATCH_S = 2


class SlowConsumer:
    """Takes all new messages as a batch, and acknowledges them two seconds later."""

    def __init__(self, stream, handle):
        self._stream = stream
        self._handle = handle
        self.handled = []
        self.silent = []
        """The names of further consumers of the stream, which don't answer a listing."""
        self._done_seq = 0

    async def run(self):
        while True:
            end_seq = self._stream.last_seq
            batch = [it for it in self._stream.history if it.stream_seq > self._done_seq]
            await trio.sleep(_BATCH_S)
            for message in batch:
                self._handle(message)
            self.handled += batch
            self._done_seq = end_seq

    def info(self):
        """Return the parts of a CONSUMER.INFO that `mnc` requires."""
        done = {"stream_seq": self._done_seq, "consumer_seq": len(self.handled)}
        return {
            "name": "slow",
            "created": "2000-01-01T00:00:00Z",
            "config": {"durable_name": "slow", "ack_policy": "explicit"},
            "num_pending": max(self._stream.last_seq - self._done_seq, 0),
            "num_ack_pending": 0,
            "ack_floor": done,
            "delivered": done,
        }


class _SessionWithConsumer(FakeSession):
    def __init__(self, server, consumer):
        super().__init__(server)
        self._consumer = consumer

    async def request(self, subject, *arguments, **options):
        answer = await super().request(subject, *arguments, **options)
        if not subject.endswith(".CONSUMER.LIST.cs"):
            return answer
        consumer = self._consumer
        page = {
            "total": 1,
            "limit": 256,
            "consumers": [consumer.info()],
            "missing": consumer.silent,
        }
        return SimpleNamespace(data=json.dumps(page).encode())


@asynccontextmanager
async def wait_beside_consumer(settings, server, checkpoints, *, names=None, handle=lambda _: None):
    """Yield a `Wait` for `names`, and a consumer of `cs` that passes each message to `handle`."""
    consumer = SlowConsumer(server.jetstream.streams["cs"], handle)
    session = _SessionWithConsumer(server, consumer)
    mongo = FakeMongoConnection(checkpoints)
    wait = Wait(settings=settings, mongo=mongo, session=session, names=names)
    async with run_and_cancelling(session.run), run_and_cancelling(consumer.run):
        yield wait, consumer


def prepared_wait(world, **options):
    """Return `wait_beside_consumer` for a simulated cluster."""
    return wait_beside_consumer(world.setup.settings, world.nats, world.checkpoints, **options)


async def check_wait(world, *, timeout_s, stream_only=False):
    """Run a wait, and add a violation if it is early. Return its error, or None."""
    committed = {name: world.source.tokens(name) for name in COLLECTIONS}
    requested = {name: requests[0] for name, requests in world.snapshots.items()}
    async with prepared_wait(world, names=() if stream_only else None) as (wait, consumer):
        try:
            await wait.run(timeout_s=timeout_s)
        except StillBehindError as error:
            world.note(error)
            return error
        world.note(RETURNED)
        handled = None if stream_only else consumer.handled
        world.violations += invariants.a_wait_is_never_early(world, committed, requested, handled)
    return None
