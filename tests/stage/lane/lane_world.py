"""The fakes around one lane."""

import random

from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.documents import FakeDocuments
from tests.fakes.faults import Script
from tests.fakes.lane_settings import FakeLaneSettings
from tests.fakes.nats import FakeNats
from tests.fakes.observer import RecordingObserver
from tests.fakes.source import FakeSource
from tests.fakes.values import NAMESPACE, checkpoint, events, marked

from mnc.capture.byte_budget import ByteBudget
from mnc.config import NO_PIPELINE
from mnc.config.change_streams import CaptureOptions
from mnc.errors import PositionLostError
from mnc.lane.acquire import Acquisition
from mnc.lane.build import LaneBuilder
from mnc.model import Epoch, StreamSeq
from mnc.nats.writers import Batch
from mnc.position.inputs import Policy
from mnc.position.model import Marker, Position
from mnc.telemetry.metrics import Metrics

INTERVAL_S = 1.0
_ZERO = marked(checkpoint(0, stream_seq=0))


class LaneWorld:
    """The fakes around one lane."""

    def __init__(self, driver, *, nats=None):
        """`driver` is the stream's, and `nats` is the `FakeNats` below it, if there is one."""
        self.source = FakeSource()
        self.documents = FakeDocuments(self.source)
        self.driver, self.nats = driver, nats
        self.stream = nats and nats.stream
        self.checkpoints = FakeCheckpointCollection(self.source)
        self.store = self.checkpoints.store()
        self.budget = ByteBudget(10**9)
        self.observer = RecordingObserver()

    async def acquire(self, *, snapshot_first=False, collection="users", **policy):
        """Acquire the collection; `policy` has fields of `Policy`."""
        if policy.get("lost_history", "stop") != "stop":
            policy.setdefault("after", PositionLostError("lost"))
        acquired = await Acquisition(
            policy=Policy(
                namespace=NAMESPACE,
                snapshot_setting="initial" if snapshot_first else "never",
                **policy,
            ),
            source=self.source,
            stream=self.driver,
            writer=self.driver.open(collection),
            store=self.store,
            metrics=Metrics(),
            observer=self.observer,
        ).run()
        self.source.tick()  # so that the next write comes after the position
        return acquired

    async def publish(self, *numbers, fence):
        """Publish events as a previous or competing writer."""
        batch = events(numbers[0], numbers[-1])
        return await self.nats.publish(
            Batch(
                events=batch,
                collection="users",
                marker=Marker(
                    position=Position(token=batch[-1].token),
                    database=NAMESPACE.database,
                    checkpoints_id=await self.store.identity(),
                ),
                expected_seq=StreamSeq(fence),
            )
        )

    def lane(self, reached=_ZERO, *, documents_per_s=0, pipeline=NO_PIPELINE):
        """Build the lane that continues at `reached`."""
        return LaneBuilder(
            source=lambda _: self.source,
            documents=self.documents,
            streams={self.driver.name: self.driver},
            store=self.store,
            metrics=Metrics(),
            settings=FakeLaneSettings(
                stream=self.driver.name, options=CaptureOptions(pipeline=pipeline)
            ),
            budget=self.budget,
            checkpoint_interval_s=INTERVAL_S,
            documents_per_s=documents_per_s,
            rng=random.Random(1),
        ).build_lane(NAMESPACE, reached, Epoch(0), self.observer, lifecycle=self.observer.lifecycle)

    async def copy(self, reached, **options):
        """Run the lane that continues at `reached` until its snapshot is complete."""
        lane = self.lane(reached, **options)

        def complete(backfill):
            self.observer.completed_backfills.append(backfill)
            lane.route.end()

        self.observer.backfill_completed = complete
        await lane.run()


async def make_world(*, write_faults=(), **options):
    """Return a world whose stream already exists. `options` are those of `FakeNats`."""
    nats = FakeNats(**options)
    world = LaneWorld(nats.driver(), nats=nats)
    await world.driver.ensure()
    world.checkpoints.write_faults = Script(*write_faults)
    return world
