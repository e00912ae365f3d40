"""A fake source with routes and readers over it, for tests of reading."""

from collections import defaultdict
from contextlib import asynccontextmanager

import trio
from tests.fakes.lane_settings import OPERATIONS, FakeLaneSettings
from tests.fakes.observer import RecordingObserver
from tests.fakes.source import FakeSource
from tests.fakes.tokens import high_water_mark
from tests.fakes.values import ns

from mnc.capture.byte_budget import ByteBudget
from mnc.capture.reader import Reader
from mnc.capture.route import Route
from mnc.position.model import Position


def never_merge(_):
    """Merge nothing."""
    return False


def never_detach(_):
    """Detach nothing."""
    return False


def take_all(route):
    """Take and release everything that the route holds."""
    taken = list(route._buffer)
    route._buffer.clear()
    route.free(taken)
    return taken


class Reading:
    """What readers depend on: a source, a byte budget and observers."""

    def __init__(self, *, budget_bytes=10**9):
        self.source = FakeSource()
        self.budget = ByteBudget(budget_bytes)
        self.observers = defaultdict(RecordingObserver)
        """The observer of each collection."""
        self.beginning = high_water_mark(self.source.now)

    def route(self, collection, frontier=None):
        """Return a new route, by default from the beginning."""
        return Route(
            namespace=ns(collection),
            reached=Position(token=frontier or self.beginning),
            account=self.budget.open_account(),
            lifecycle=self.observers[collection].lifecycle,
            observer=self.observers[collection],
        )

    def reader(self, *routes, merge=never_merge, detach=never_detach, encode=None):
        settings = FakeLaneSettings()
        return Reader(
            source=self.source,
            encode=encode or settings.encode,
            encode_run=settings.encode_run,
            operations=lambda _: OPERATIONS,
            routes=routes,
            merge=merge,
            detach=detach,
        )

    @asynccontextmanager
    async def running(self, reader):
        """Run a reader, and stop it at the end of the block."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reader.run)
            yield
            reader.stop()

    async def read(self, *routes, seconds=5.0):
        """Read for a while, then stop; return the reader, which has ended."""
        reader = self.reader(*routes)
        async with self.running(reader):
            await trio.sleep(seconds)
        return reader

    def tokens(self, collection, *, after=None):
        return [
            token for token in self.source.tokens(collection) if token > (after or self.beginning)
        ]
