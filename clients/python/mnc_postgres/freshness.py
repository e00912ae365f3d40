"""Learn up to which time in MongoDB each table is current.

mnc's freshness signal (`mnc.service.freshness`) says that a collection's changes before some time
are stored up to some sequence number. That *claim* holds for a table once its position is there.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final, NamedTuple

from mnc_client import Position
from nats.aio.msg import Msg
from nats.js import JetStreamContext

from mnc_postgres.plan import Progress, qualified

_MAX_CLAIMS: Final = 64


class Claim(NamedTuple):
    """What one signal says about one collection."""

    created_s: int
    """Identifies the stream, because a recreated one reuses sequence numbers."""
    seq: int
    before: datetime


class Claims:
    """The claims that one table hasn't reached yet."""

    def __init__(self) -> None:
        self.database: str | None = None
        """The collection's database, if its marker names it."""
        self._waiting: list[Claim] = []

    def add(self, claim: Claim) -> None:
        """Keep a claim. A long backlog keeps fewer, so its table's time moves in larger steps."""
        # An earlier claim with a higher number is from before a restore.
        self._waiting = [it for it in self._waiting if it.seq <= claim.seq]
        if len(self._waiting) >= _MAX_CLAIMS:
            del self._waiting[1::2]
        self._waiting.append(claim)

    def advance(self, progress: Progress) -> Progress:
        """Return `progress` with the latest time that holds for it."""
        if progress.complete is False:  # the claims hold once its snapshot has ended
            return progress
        position = Position.parse(progress.position)
        reached = [it for it in self._waiting if it.seq <= position.seq]
        del self._waiting[: len(reached)]
        times = [it.before for it in reached if it.created_s == position.created_s]
        if not times:
            return progress
        return replace(progress, source_until=max(progress.source_until or times[0], *times))


async def listen(jetstream: JetStreamContext, stream: str, tables: Mapping[str, Claims]) -> None:
    """Pass each signal to the collections that `tables` has then, until the connection closes."""

    async def receive(message: Msg) -> None:
        # mnc sends an empty message to find out whether anybody listens.
        with suppress(ValueError, LookupError, TypeError, OverflowError):
            signal = json.loads(message.data)
            created_s = int(datetime.fromisoformat(signal["created"]).timestamp())
            for collection, claims in tables.items():
                name = qualified(collection, claims.database or signal["database"])
                if name in signal["before"]:
                    before = datetime.fromtimestamp(signal["before"][name], UTC)
                    claims.add(Claim(created_s, int(signal["seq"]), before))

    # nats-py has no public way from a context to its connection.
    await jetstream._nc.subscribe(f"{stream}_freshness", cb=receive)  # noqa: SLF001
