"""Read which changes `mnc workers skip` has listed in the note `mnc.skip`. Pure.

The command also terminates the delivered ones. But a replica only notices that at the ack floor,
and a change that hasn't been delivered can't be terminated.

The note has the consumer's creation time, a Unix time in seconds by which all its changes were
stored, and their sequence numbers. The two times keep the note from applying to a recreated
consumer, or to sequence numbers that a restored stream reuses.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from ..delivery import NS, Delivery
from .consumer import ConsumerState


class Skips(NamedTuple):
    """The changes to acknowledge without a call."""

    until_s: int = 0
    seqs: frozenset[int] = frozenset()

    @classmethod
    def of(cls, state: ConsumerState) -> Skips:
        created, _, numbers = state.metadata.get("mnc.skip", "").partition(" ")
        if created != state.created or not re.fullmatch("[0-9]+( [0-9]+)+", numbers):
            return cls()
        until_s, *seqs = map(int, numbers.split())
        return cls(until_s, frozenset(seqs))

    def has(self, delivery: Delivery) -> bool:
        return delivery.seq in self.seqs and delivery.stored_ns < self.until_s * NS
