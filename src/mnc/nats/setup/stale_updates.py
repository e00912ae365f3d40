"""Keep an instance that was frozen from updating a stream with what it read before.

STREAM.UPDATE replaces the whole configuration, and JetStream has no condition for it. An outdated
configuration could shorten the maximum age, which deletes events. So an update is only sent if the
read that it is based on is recent. That leaves the moment between this check and the write to the
socket, instead of a whole round trip.
"""

from typing import Final

import trio

RECENT_S: Final = 10.0
"""Longer than a request takes, and shorter than it takes to restart with other settings."""


def is_recent(asked_at: float) -> bool:
    """Return whether the answer to a request from this time on trio's clock may still be used."""
    return trio.current_time() - asked_at < RECENT_S
