"""Check a consumer's "no more messages" against the stream's leader.

NATS places an ephemeral consumer on any server of the stream, even on one that is still copying
what it missed, and the consumer answers from that server's copy. The flag `current` in STREAM.INFO
proves nothing either: it means that a replica has logged the messages, not that it has stored them.
So a consumer has reached the end only if it has delivered the last match that the leader has.
"""

from collections.abc import Sequence
from typing import Final

import trio

from mnc.errors import NatsRefusedError
from mnc.model import NO_MESSAGE, StreamSeq
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.consumer import End
from mnc.nats.read.lookup import MessageLookup

_PATIENCE_S: Final = 1.0
"""How long a consumer may lack a message before it is replaced. A healthy one needs a few ms."""

_POLL_S: Final = 0.02


class StreamEnd:
    """Decides for one follower of a replicated stream whether it has read everything."""

    def __init__(self, api: StreamApi) -> None:
        self._lookup = MessageLookup(api)
        self._awaited = NO_MESSAGE
        """A message that the leader had when the consumer claimed that there are no more."""
        self._due_at = 0.0

    async def check(self, filters: Sequence[str], next_seq: StreamSeq) -> End:
        """Return what it means that a consumer has no message from `next_seq` on.

        The result is "no more" at the end of the stream, "full" if the caller should ask the
        consumer again, and "broken" if it should try another one. Raises NatsError.
        """
        if self._awaited < next_seq:
            self._awaited = await self._last_match(filters)
            self._due_at = trio.current_time() + _PATIENCE_S
            return "no more" if self._awaited < next_seq else "full"
        if trio.current_time() < self._due_at:
            await trio.sleep(_POLL_S)
            return "full"
        self._awaited = NO_MESSAGE  # it may have been removed meanwhile
        return "broken"

    async def _last_match(self, filters: Sequence[str]) -> StreamSeq:
        try:
            found = await self._lookup.last_seqs(filters)
        except NatsRefusedError:  # following needs no permission for STREAM.MSG.GET
            self._lookup = MessageLookup(self._lookup.api, prefers_consumers=True)
            found = await self._lookup.last_seqs(filters)
        return max(found.values())
