"""Tell a bad change from a broken replica. Pure.

A failure is the change's fault if this replica handles other changes. Otherwise the replica *rests*
so that another one tries the change, and doesn't give up on the change until that has happened.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from ..delivery import Delivery

MIN_REST_S: Final = 4
"""Longer than a pin lasts, so that another replica gets it."""
_MAX_REST_S: Final = 64
_TRUSTED_FAILURES: Final = 5
"""An earlier success is no proof for ever, because the replica may have broken since."""
_MAX_PASSES: Final = 2
"""How often a replica passes one change on. Without a limit, none might ever give up."""


@dataclass
class Failures:
    """This replica's failed attempts at one change."""

    successes_before: int
    count: int = 0
    deliveries: set[int] = field(default_factory=set)
    passes: int = 0


class Health:
    """What one replica knows about its handler, from the changes of one partition."""

    def __init__(self) -> None:
        self.failures: dict[int, Failures] = {}
        self.peer_seen_at_s = -math.inf
        self.rests = 0
        """How often the replica has rested since its last success."""
        self._successes = 0
        self._streak = 0
        """How many different changes have begun to fail since the last success."""

    def succeed(self) -> None:
        self._successes += 1
        self._streak = self.rests = 0

    def fail(self, delivery: Delivery) -> Failures:
        if (failures := self.failures.get(delivery.seq)) is None:
            failures = self.failures[delivery.seq] = Failures(self._successes)
            self._streak += 1
        failures.count += 1
        failures.deliveries.add(delivery.consumer_seq)
        return failures

    def forget(self, acknowledged_seq: int) -> None:
        self.failures = {seq: it for seq, it in self.failures.items() if seq > acknowledged_seq}

    def blames_change(self, failures: Failures) -> bool:
        """Return whether another change has succeeded right before these failures, or since."""
        if self._successes > failures.successes_before:
            return True
        return self._successes > 0 and self._streak <= 1 and failures.count <= _TRUSTED_FAILURES

    def passes_on(self, failures: Failures, standbys: int) -> bool:
        """Decide whether to leave a change to one of the replicas that are waiting for work."""
        if self.blames_change(failures) or not standbys or failures.passes >= _MAX_PASSES:
            return False
        failures.passes += 1
        return True

    def may_give_up(self, failures: Failures, delivery: Delivery, now_s: float) -> bool:
        """Return False if a resting replica may still succeed at a change that isn't passed on."""
        was_tried_elsewhere = delivery.attempt > len(failures.deliveries)
        if "Nats-Pin-Id" in delivery.headers:  # a handover also redelivers untried changes
            was_tried_elsewhere &= failures.passes > 0
        is_alone = now_s > self.peer_seen_at_s + _MAX_REST_S + MIN_REST_S
        return self.blames_change(failures) or was_tried_elsewhere or is_alone

    def rest_s(self, wasted_s: float) -> float:
        """Begin a rest after an attempt that took `wasted_s`, and return its length."""
        self.rests += 1
        return min(max(MIN_REST_S << min(self.rests - 1, 4), 10 * wasted_s), _MAX_REST_S)
