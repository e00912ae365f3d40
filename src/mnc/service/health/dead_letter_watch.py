"""Count the dead letters in the streams, which are a problem for as long as they are there."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final

import trio
from trio_util import AsyncValue

from mnc.config import Selections, Settings
from mnc.config.stream_commands import mnc_for_stream
from mnc.encode.subject import decode_name, encode_name
from mnc.errors import NatsError, Reason
from mnc.model import Namespace
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi, count_dead_letters
from mnc.problems import Kind, Problem
from mnc.support.concurrency.cached_answer import CachedAnswer
from mnc.support.concurrency.fan_out import in_turns
from mnc.support.concurrency.ticks import sleep_to_tick

_INTERVAL_S: Final = 20.0


class DeadLetterWatch:
    """Knows how many dead letters each watched collection has, whichever instance owns it."""

    def __init__(
        self, settings: Settings, session: NatsSession, selections: AsyncValue[Selections]
    ) -> None:
        self._settings = settings
        self._session = session
        self._selections = selections
        self._answer = CachedAnswer(self._count)
        self._by_token: Mapping[str, int] = {}
        self._by_stream: Mapping[str, Sequence[Namespace]] = {}
        """The collections that had dead letters at the last count, if their names are readable.

        A collection that has moved to another stream leaves its dead letters behind.
        """

    @property
    def collections(self) -> Sequence[Namespace]:
        """The collections that had dead letters in any stream."""
        return sorted({*chain.from_iterable(self._by_stream.values())})

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each collection and each stream that has dead letters of it."""
        for stream, collections in self._by_stream.items():
            command = f"`{mnc_for_stream(self._settings, stream)} dead-letters"
            remedy = Kind.DEAD_LETTERS.remedy.replace("`mnc dead-letters", command)
            why = Reason(Kind.DEAD_LETTERS.cause, remedy)
            for collection in collections:
                yield Problem(Kind.DEAD_LETTERS, why, collection=collection)

    def count_of(self, name: str) -> int:
        """Return the last count for a collection, such as `shop.users`."""
        if not self._by_token:
            return 0
        # The key had the database while MONGO_URI named another one. In the opposite case, only
        # reading each dead letter would show its database; see `EventLocation`.
        namespace = self._settings.namespace_of(name)
        keys = {self._settings.key_of(namespace), str(namespace)}
        return sum(self._by_token.get(encode_name(key), 0) for key in keys)

    async def refresh(self) -> bool:
        """Count again; return False if a stream doesn't answer within a second."""
        return await self._answer.get()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await sleep_to_tick(_INTERVAL_S)
            await self.refresh()

    async def _count(self) -> bool:
        counts: dict[str, Mapping[str, int]] = {}
        try:
            for name in self._settings.streams:
                # A hard deadline, because the request's own timeout is extended while events
                # saturate a slow link.
                with trio.fail_after(1):
                    counts[name] = await count_dead_letters(StreamApi(self._session, stream=name))
        except (NatsError, trio.TooSlowError):
            return False
        self._by_stream = {name: await self._watched(tokens) for name, tokens in counts.items()}
        self._by_token = sum(map(Counter, counts.values()), Counter[str]())
        return True

    async def _watched(self, tokens: Iterable[str]) -> Sequence[Namespace]:
        """Return the watched collections that these subject tokens name."""
        named = set[Namespace]()
        async for token in in_turns(tokens):
            with suppress(ValueError):  # another publisher may use the subject
                if isinstance(key := decode_name(token), str):
                    named.add(self._settings.namespace_of(key))
        return sorted(filter(self._selections.value.wants, named))
