"""What a lane asks the stream to store, and JetStream's limits on it. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from mnc.model import EncodedEvent, StreamSeq
from mnc.position.model import Marker

MAX_BATCH_MESSAGES: Final = 1000
"""The most messages in an atomic batch, unless the server's operator has set another limit."""

MAX_BATCH_EVENTS: Final = MAX_BATCH_MESSAGES - 1
"""One less than `MAX_BATCH_MESSAGES`, because an atomic batch ends with a marker."""

MAX_BATCH_BYTES: Final = 4 * 1024 * 1024
"""A batch's size limit for a nearby server. The server buffers a batch until its commit."""

_MESSAGE_OVERHEAD_BYTES: Final = 600
"""About what a message's subject and headers take in the stream, or a whole marker."""

UNREACHABLE_SEQ: Final = StreamSeq(2**62)
"""A sequence number that no message will ever have."""


@dataclass(slots=True, kw_only=True)
class Batch:
    """One collection's events in order, followed by its new marker; or only a marker.

    `expected_seq` is the fence: the stream rejects the batch unless the collection's marker has
    this sequence number. 0 means that there is no marker. Change a batch only with `replace`.
    """

    events: Sequence[EncodedEvent] = ()
    collection: str
    marker: Marker
    expected_seq: StreamSeq
    headers: Mapping[str, str] = field(default_factory=dict)
    """Additional headers for the message of each event, such as the context of a trace."""
    allows_chain: bool = True
    """False if a broken chain could leave an event after the marker that is unsafe to look up."""
    is_first: bool = False
    """Whether the collection has never had a message in the stream, not even a removed one."""
    removed_event_seq: int | None = None
    """The sequence number of the collection's last event, if only the checkpoint still knows it."""
    supersedes_events: bool = False
    """Whether the marker takes precedence even over a stored event with a later position."""
    size_bytes: int = field(init=False)
    """The size of the payloads, without headers and the marker."""
    messages: int = field(init=False)
    """The number of messages, including the marker."""

    def __post_init__(self) -> None:
        self.size_bytes = sum(map(len, map(attrgetter("payload"), self.events)))
        self.messages = len(self.events) + 1

    @property
    def stored_bytes(self) -> int:
        """An estimate of how much the batch adds to the stream."""
        return self.size_bytes + self.messages * _MESSAGE_OVERHEAD_BYTES
