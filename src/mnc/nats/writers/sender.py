"""The interface of a publishing mode: a sender for the stream, and a state for each collection."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import ClassVar, Generic, Protocol, TypeVar

from mnc.model import StreamSeq
from mnc.nats.writers.batch import MAX_BATCH_BYTES, MAX_BATCH_EVENTS, Batch
from mnc.nats.writers.tracked_marker import TrackedMarker
from mnc.position.model import StreamPosition


class ModeState(Protocol):
    """Reads a collection's position, and remembers what its next batch needs in one mode.

    The methods have the contracts of their counterparts in `CollectionWriter`.
    """

    async def read_position(self) -> StreamPosition | None:
        """Read the position for a lane that starts."""

    async def recheck_position(self) -> StreamPosition | None:
        """Read the position for a lane that runs."""

    def last_event_seq(self, fence: StreamSeq) -> int | None:
        """Return the sequence number of the last event, if that is known for this fence."""


_State = TypeVar("_State", bound=ModeState)


class Sender(ABC, Generic[_State]):
    """Stores the batches of all collections of a stream in one publishing mode.

    A sender only receives states that its own `open` has returned. The default methods describe a
    mode with fixed limits and without shared batches.
    """

    has_markers: ClassVar[bool]
    """Whether each batch ends with a marker. Otherwise the last event is the position."""

    @abstractmethod
    def open(self, marker: TrackedMarker) -> _State:
        """Return the state for the collection of `marker`, before anything is read or sent."""

    @abstractmethod
    async def publish(self, state: _State, batch: Batch) -> StreamSeq:
        """Store a batch at once, with the result and the errors of `CollectionWriter.publish`."""

    @property
    def max_batch_bytes(self) -> int:
        """The limit for the total size of a batch's events."""
        return MAX_BATCH_BYTES

    @property
    def max_batch_events(self) -> int:
        """The limit for the number of a batch's events."""
        return MAX_BATCH_EVENTS

    def prefers_sharing(self, batch: Batch, lanes: int) -> bool:
        """Return whether a batch should share an atomic batch if this many lanes are sending."""
        del batch, lanes
        return False

    async def publish_shared(self, batches: Sequence[tuple[_State, Batch]]) -> Sequence[StreamSeq]:
        """Store batches of different collections for which `prefers_sharing` holds, all or none.

        Each batch has to have events. Returns the sequence number of each marker. Errors and
        cancellation are as for `publish`.
        """
        raise NotImplementedError

    async def has_lost_markers(self) -> bool:
        """Return whether the stream is found to have lost a recent marker. Raises NatsError."""
        return False
