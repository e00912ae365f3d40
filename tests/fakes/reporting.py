"""An instance whose collections only report to real telemetry. Needs trio's clock."""

import time

import trio
from tests.fakes.values import event

from mnc.encode.dead_letter import dead_letter
from mnc.errors import CheckpointError, NatsUnavailableError, PayloadTooLargeError
from mnc.lifecycle import Capturing, Lifecycles, Paused, Restarting
from mnc.model import Namespace
from mnc.telemetry.lane import LaneTelemetries
from mnc.telemetry.metrics import Metrics

_EVENT = event(1)


class Instance:
    def __init__(self, *, is_reduced):
        self.metrics = Metrics(is_reduced=is_reduced, clock=trio.current_time)
        self.lifecycles = Lifecycles()
        self.telemetries = LaneTelemetries(self.metrics)

    def open(self, name):
        """Return a collection that is capturing."""
        return _Lane(self, name)


class _Lane:
    def __init__(self, instance, name):
        self._instance = instance
        self.held_bytes = 0
        self.lifecycle = instance.lifecycles.open(Namespace.of(name, home="shop"))
        self.telemetry = instance.telemetries.open(self.lifecycle)
        self.telemetry.watch_inflight(lambda: self.held_bytes)
        self.lifecycle.enter(Capturing())

    def publish(self, *, lag_s=0):
        self.telemetry.captured(1)
        self.telemetry.published([_EVENT.replace(committed_at_s=time.time() - lag_s)], ack_s=0.01)

    def publish_dead_letter(self):
        self.telemetry.recovered([dead_letter(_EVENT, PayloadTooLargeError("large"), subject="")])

    def fail_checkpoint(self):
        self.lifecycle.checkpoint_failed(CheckpointError("away"))

    def fail(self):
        self.lifecycle.enter(Restarting(error=NatsUnavailableError("away"), retry_at=0))

    def pause(self):
        self.lifecycle.enter(Paused())

    def close(self, *, is_retired):
        self._instance.lifecycles.close(self.lifecycle.namespace)
        self._instance.telemetries.close(self.lifecycle.namespace, is_retired=is_retired)
