"""Learn how many messages the server allows in an atomic batch.

An operator can lower the limit with `limits { batch { max_msgs } }`, and only a rejection reveals
that. The limit applies to all collections, whether their batches are shared or not, but not to
chains.
"""

import math
from typing import Final

import trio

from mnc.errors import NatsError
from mnc.nats.connection.failures import BATCH_TOO_LONG
from mnc.nats.writers.batch import MAX_BATCH_MESSAGES

_DOUBLES_EVERY_S: Final = 30.0
"""After a rejection, the limit doubles at this interval, in case the operator has raised it."""

_MIN_MESSAGES: Final = 2
"""One event and its marker."""


class BatchLimit:
    """The limit for the atomic batches of one stream."""

    def __init__(self) -> None:
        self._lowered: tuple[int, float] | None = None
        """The limit after the last rejection, and the time of that rejection on trio's clock."""

    @property
    def max_messages(self) -> int:
        """How many messages the next atomic batch may have, including markers."""
        if self._lowered is None:
            return MAX_BATCH_MESSAGES
        messages, lowered_at = self._lowered
        doublings = math.floor((trio.current_time() - lowered_at) / _DOUBLES_EVERY_S)
        return min(messages << min(doublings, 10), MAX_BATCH_MESSAGES)

    def note_failure(self, error: NatsError, *, messages: int) -> None:
        """Lower the limit to half of a batch with this many messages, if the batch was too long.

        Other rejections, such as an incomplete batch after a leader election, say nothing about the
        limit, and must not slow down every collection.
        """
        if error.code == BATCH_TOO_LONG:
            lowered = min(max(messages // 2, _MIN_MESSAGES), self.max_messages)
            self._lowered = lowered, trio.current_time()
