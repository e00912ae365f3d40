"""A store for large payloads in memory, with faults."""

import hashlib

import trio
from tests.fakes.faults import Script, one_millisecond

from mnc.encode.payload_reference import PayloadReference
from mnc.lane.rejected_events import Substitutes


class FakePayloadStore:
    """Payloads by name."""

    def __init__(self):
        self.faults = Script()
        self.payloads = {}

    async def put(self, name, payload, *, key=""):
        fault = self.faults()
        await trio.sleep(one_millisecond())
        if fault is not None:
            raise fault
        self.payloads[name] = payload
        sha256 = hashlib.sha256(payload).hexdigest()
        return PayloadReference(bucket="fake", object=name, bytes=len(payload), sha256=sha256)


STOPPING = Substitutes(oversize="stop", poison="stop", dead_letters="", payloads=FakePayloadStore())
"""The policies that stop a collection until an operator intervenes."""
