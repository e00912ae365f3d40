"""Publishers for any stream, and a fake stream with faults."""

import random

from tests.fakes.faults import Script
from tests.fakes.observer import RecordingObserver
from tests.fakes.payloads import STOPPING
from tests.fakes.stream import FakeStream
from tests.fakes.values import checkpoint, marked

from mnc.lane.publisher import Publisher
from mnc.model import Epoch


def publisher_of(stream, *, collection="users", reached=None, epoch=0, **others):
    """Return a publisher that continues at `reached`, or begins the collection."""
    observer = others.get("observer") or RecordingObserver()
    usual = {
        "remedies": STOPPING,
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


async def stream_with(*faults, **options):
    """Make a stream whose first publish calls fail with these faults."""
    stream = FakeStream(**options)
    await stream.ensure()
    stream.publish_faults = Script(*faults)
    return stream
