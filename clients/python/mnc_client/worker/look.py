"""Tell a recreated stream from a copy of the former one, such as a promoted mirror. Pure.

Both have another creation time and may lack the worker's consumers. But a copy's messages keep
their times, and the worker may have handled them. So a stream is only *new* if its first message
was stored after the replica's last look at the former one.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

from ..delivery import StreamState

Kinship = Literal["same", "new", "copy"]


class Look(NamedTuple):
    """A stream's creation time, and the server's time at which that stream still existed."""

    created_s: int
    at_ns: int

    @classmethod
    def at(cls, stream: StreamState) -> Look:
        return cls(stream.created_s, stream.now_ns)

    def until(self, *times_ns: int) -> Look:
        """Add the times of the stream's deliveries, or of its consumers' answers."""
        return Look(self.created_s, max(self.at_ns, *times_ns))

    def compare(self, stream: StreamState) -> Kinship:
        if stream.created_s == self.created_s:
            return "same"
        return "new" if stream.first_ns > self.at_ns else "copy"
