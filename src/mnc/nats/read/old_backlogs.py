"""Find the consumers whose backlog a shorter maximum age would delete.

NATS removes older messages as soon as a stream's `max_age` is lowered, and tells no consumer. So
`mnc` looks first. If it can't see a consumer's progress, it assumes that the consumer needs the
events: a postponed limit costs disk space, whereas a deleted backlog can't be brought back.
"""

import math
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from mnc.errors import NatsError, Reason
from mnc.nats.config.stream_info import StreamInfo
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.durable_consumers import ConsumerLister, ListedConsumer, oldest_unacknowledged
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.read.oldest_event import oldest_event_at_s
from mnc.support.formatting import format_names
from mnc.support.quoting import shell_word

_MAX_NAMED: Final = 5
"""The search ends after this many consumers, because it is repeated until the limit is applied."""


class OldBacklogs:
    """Searches the consumers of one stream."""

    def __init__(self, api: StreamApi) -> None:
        self._api = api
        self._lister = ConsumerLister(api)
        self._lookup = MessageLookup(api, is_optional=True)

    async def obstacle(self, max_age_s: int) -> Reason | None:
        """Return why the stream must not get this maximum age yet, or None if nobody is harmed.

        A failed request is such a reason too, so this raises no NatsError.
        """
        by_hand = (
            "to delete the events anyway, run: "
            f"nats stream edit {shell_word(self._api.stream)} --max-age={max_age_s:d}s"
        )
        try:
            waiting, silent = await self._search(max_age_s)
        except NatsError as error:
            return Reason(
                f"mnc can't tell whether a consumer still needs older events: {error.message}",
                f"{error.remedy or 'mnc tries again'}; {by_hand}",
            )
        if waiting:
            return Reason(
                f"that could delete events that {_named(waiting)} yet to acknowledge",
                "raise the setting, let the consumers catch up, or remove obsolete ones with `mnc "
                f"workers remove`; mnc applies the limit as soon as no backlog is older; {by_hand}",
            )
        if silent:
            return Reason(
                f"that could delete a backlog, because {_named(silent)} not answered",
                f"check that all NATS servers are running; {by_hand}",
            )
        return None

    async def _search(self, max_age_s: int) -> tuple[Sequence[str], Sequence[str]]:
        """Return the consumers that need older events, and those whose progress is unknown."""
        info = await self._api.leader_info()
        if not info.state.consumer_count:
            return (), ()
        kept_from_s = info.broker_time_s - max_age_s
        oldest_at_s = await oldest_event_at_s(self._lookup, info)
        if oldest_at_s is None or oldest_at_s >= kept_from_s:
            return (), ()
        consumers, silent = await self._lister.all()
        behind = [it for it in consumers if it.backlog and not _is_lookup(it)]
        return await self._waiting(behind, info, kept_from_s), silent

    async def _waiting(
        self, consumers: Sequence[ListedConsumer], info: StreamInfo, kept_from_s: float
    ) -> Sequence[str]:
        """Return the consumers with a pending event that was stored before `kept_from_s`."""
        names = list[str]()
        kept_seq = math.inf  # the messages from this one on are known to be young enough
        for consumer in sorted(consumers, key=attrgetter("next_seq", "name")):
            if consumer.next_seq >= kept_seq or len(names) == _MAX_NAMED:
                break
            if (oldest := await oldest_unacknowledged(self._lookup, info, consumer)) is None:
                continue
            if oldest.stored_at_s < kept_from_s:
                names.append(consumer.name)
            else:
                kept_seq = min(kept_seq, oldest.stream_seq)
        return names


def _is_lookup(consumer: ListedConsumer) -> bool:
    """Return whether `mnc` or a client has created the consumer to find a single message.

    Other ephemeral consumers count, because a follower or the Postgres sink reads through one.
    """
    return not consumer.is_durable and bool(consumer.config.get("headers_only"))


def _named(names: Sequence[str]) -> str:
    listed = format_names(sorted(names))
    return f"consumer {listed} has" if len(names) == 1 else f"consumers {listed} have"
