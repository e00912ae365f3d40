"""Publishers for any stream, and a driver on a fake server with faults."""

import random

from tests.fakes.faults import Script
from tests.fakes.nats import FakeNats
from tests.fakes.observer import RecordingObserver
from tests.fakes.payloads import STOPPING
from tests.fakes.values import checkpoint, marked

from mnc.lane.publisher import Publisher
from mnc.model import Epoch


def publisher_of(stream, *, collection="users", reached=None, epoch=0, **others):
    """Return a publisher that continues at `reached`, or begins the collection."""
    observer = others.get("observer") or RecordingObserver()
    usual = {
        "substitutes": STOPPING,
        "lifecycle": observer.lifecycle,
        "observer": observer,
        "rng": random.Random(1),
    }
    reached = reached or checkpoint(0, stream_seq=0)
    return Publisher(
        stream=stream,
        writer=stream.open(collection),
        marker=marked(reached).marker,
        reached=reached,
        epoch=Epoch(epoch),
        **usual | others,
    )


async def nats_with(*faults, **options):
    """Return a `FakeNats` whose first batches have these faults, and the driver of its stream."""
    nats = FakeNats(**options)
    nats.publish_faults = Script(*faults)
    driver = nats.driver()
    await driver.ensure()
    return nats, driver
