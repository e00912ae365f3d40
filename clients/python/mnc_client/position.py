"""A follower's position, and its text."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

from .delivery import NS, Delivery


@dataclass(frozen=True, slots=True)
class Position:
    """A consumer's position in the stream. Consumers store it as text, from `str(position)`."""

    seq: int
    """Every matching message up to this sequence number was delivered."""
    created_s: int
    """When the stream was created."""
    stored_ns: int
    """No message after `seq` is older than this, by the server's clock."""
    anchor: int | None
    """The sequence number of the last delivered message, ignoring markers. It is 0 if there was
    none, and None if it is unknown, as in a position with only two or three numbers."""
    anchor_ns: int = 0
    """The anchor's timestamp, or 0 once the anchor is known to have been removed. A restored stream
    reuses sequence numbers, but not timestamps."""
    preexisting_seq: int = 0
    """The stream's last sequence number when the consumer started without a position. Messages up
    to there may have been removed before the consumer existed, which is not a loss."""

    @classmethod
    def parse(cls, text: str) -> Position:
        """Read a position that a client has yielded. Raises ValueError for any other text."""
        is_numbers = re.fullmatch(r"[0-9]+(@[0-9]+)*", text)
        numbers = [int(each) for each in text.split("@")] if is_numbers else []
        match numbers[:6] + numbers[7:]:  # an old seventh number repeats the third
            case [seq, created_s, stored_s, anchor, anchor_ns, preexisting_seq]:
                # Only the previous process knew how many preexisting messages were still pending,
                # so removals among them can no longer be ignored.
                preexisting_seq = 0 if anchor and seq < preexisting_seq else preexisting_seq
                return cls(seq, created_s, stored_s * NS, anchor, anchor_ns, preexisting_seq)
            case [seq, created_s, stored_s]:
                return cls(seq, created_s, stored_s * NS, anchor=None, preexisting_seq=seq)
            case [seq, created_s]:
                return cls(seq, created_s, created_s * NS, anchor=None, preexisting_seq=seq)
        raise ValueError(f"{text!r} is not a position that this client has returned")

    def __str__(self) -> str:
        numbers = [self.seq, self.created_s, self.stored_ns // NS]
        if self.anchor is not None:
            numbers += [self.anchor, self.anchor_ns, self.preexisting_seq]
        return "@".join(map(str, numbers))

    def accounts_for(self, event_seq: int) -> bool:
        """Return whether nothing was missed if the collection's last event is `event_seq`."""
        anchor = self.anchor or 0
        is_before_start = anchor <= event_seq <= self.preexisting_seq and (
            not anchor or self.preexisting_seq <= self.seq
        )
        return event_seq == self.anchor or is_before_start


def anchor_in(deliveries: Sequence[Delivery]) -> Delivery | None:
    return next((each for each in reversed(deliveries) if not each.is_transient), None)


def advance(position: Position, deliveries: Sequence[Delivery]) -> Position:
    """Return the position after some messages."""
    if anchor := anchor_in(deliveries):
        position = replace(position, anchor=anchor.seq, anchor_ns=anchor.stored_ns)
    return replace(position, seq=deliveries[-1].seq, stored_ns=deliveries[-1].stored_ns)
