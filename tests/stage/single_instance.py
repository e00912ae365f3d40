"""The real service without Raft, on fake servers whose faults a test can script call by call.

Two background tasks are left out, because they would take a third of the tests' CPU time: the
renewal of markers, which polls every second, and the measurement of the event loop's stalls.
`tests/stage/simulation` runs the service with these tasks, and with Raft.
"""

from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import trio
from tests.fakes.drivers import fake_mongo_drivers, fake_nats_drivers
from tests.fakes.mongo_connection import FakeMongoConnection
from tests.fakes.values import DATABASE

from mnc.config import Settings
from mnc.service import build
from mnc.service.drivers import Drivers
from mnc.service.ownership import Ownership
from mnc.telemetry.event_loop_stalls import EventLoopStallWatch


def watching(*entries, home=DATABASE, **others):
    """Return the settings of a single instance with these entries in MONGO_WATCH_COLLECTIONS."""
    return Settings(
        mongo_uri=f"mongodb://127.0.0.1:27017/{home}",
        mongo_watch_collections=entries,
        **{"raft_cluster_size": 1} | others,
    )


class SingleInstance:
    """One run of `mnc serve`. Cancelling `run` is a crash."""

    def __init__(self, settings, *, checkpoints, nats, source=None, store=None, epoch=0):
        """`source` and `store` replace the drivers for the MongoDB of `checkpoints`.

        With an `epoch`, it acts like a cluster's leader that owns all collections, and never learns
        that it was replaced.
        """
        connection = FakeMongoConnection(checkpoints)
        mongo = fake_mongo_drivers(settings, connection, source or checkpoints.source)
        self.session = nats.session()
        self.drivers = Drivers(
            mongo=replace(mongo, store=store or mongo.store),
            nats=fake_nats_drivers(settings, self.session),
        )
        with (
            patch.object(build, "Ownership", partial(_OwnershipIn, epoch)),
            patch.object(build, "keep_renewing_markers", _idle),
            patch.object(EventLoopStallWatch, "run", _idle),
        ):
            self.service = build.build_service(settings, self.drivers, http_port=0)
        self.supervisor = self.service.supervisor
        self.builder = self.supervisor.builder
        self.metrics = self.builder.metrics
        self.shutdown = trio.Event()

    @property
    def lanes(self):
        """The lifecycle of each collection, by its name."""
        return {it.namespace.collection: it for it in self.supervisor.lanes.current()}

    async def run(self):
        await self.service.run(self.shutdown)

    def stop(self):
        """Begin a graceful shutdown, as SIGTERM does."""
        self.shutdown.set()

    @asynccontextmanager
    async def running(self):
        """Run the service during the block, and then wait for its shutdown."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.run)
            yield self
            self.stop()


async def _idle(_):
    await trio.sleep_forever()


class _OwnershipIn(Ownership):
    def __init__(self, epoch, discovery):
        super().__init__(discovery)
        self._epoch = epoch

    @property
    def initial(self):
        return dict.fromkeys(super().initial, self._epoch)
