"""Reports each owned collection whose filter passes nothing because it doesn't fit the documents.

The collections are probed one at a time, with pauses, so thousands of them neither delay the start
nor burden MongoDB. Until a collection's filters pass something, it is probed again at growing
intervals, because its first documents may reveal a mistake, and later ones may disprove it.
"""

from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

import trio

from mnc.concurrency.fan_out import in_turns
from mnc.config import Settings
from mnc.errors import SourceError
from mnc.lifecycle import Lifecycle, Lifecycles
from mnc.model import Namespace, QueryEvidence
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.misses import can_miss, find_misses

_POLL_S: Final = 2.0
_MAX_WAIT_S: Final = 600.0

_MIN_PAUSE_S: Final = 0.1
_PAUSE_FACTOR: Final = 4
"""The pause after a probe is this many times as long as the probe."""


@dataclass(slots=True, eq=False)
class _Unproven:
    """A collection whose filters haven't all passed something yet."""

    lane: Lifecycle
    evidence: QueryEvidence
    due_at: float = 0.0
    wait_s: float = _POLL_S


class MisfitWatch:
    """Probes the collections, and notes the results in their lifecycles."""

    def __init__(self, mongo: MongoConnection, settings: Settings, lanes: Lifecycles) -> None:
        self._mongo = mongo
        self._settings = settings
        self._lanes = lanes
        self._unproven: dict[Namespace, _Unproven] = {}
        self._proven = set[Namespace]()

    async def run(self) -> None:
        """Run until cancelled."""
        if not any(map(can_miss, self._settings.for_sections)):
            await trio.sleep_forever()
        while True:
            await self._follow_lanes()
            first = min(self._unproven.values(), key=attrgetter("due_at"), default=None)
            began_at = trio.current_time()
            if first is None or first.due_at > began_at:
                await trio.sleep(_POLL_S)
                continue
            first.due_at = began_at + first.wait_s
            first.wait_s = min(2 * first.wait_s, _MAX_WAIT_S)
            with suppress(SourceError):  # the lane reports it
                await self._probe(first.lane)
            await trio.sleep(max(_PAUSE_FACTOR * (trio.current_time() - began_at), _MIN_PAUSE_S))

    async def _follow_lanes(self) -> None:
        """Make a collection due when it is new, or when its events give new evidence."""
        async for namespace, lane in in_turns(self._lanes.changes(self).items()):
            if lane is None:
                self._unproven.pop(namespace, None)
                self._proven.discard(namespace)
            elif namespace not in self._proven and can_miss(
                self._settings.for_collection(namespace)
            ):
                known = self._unproven.get(namespace)
                if known is None or (known.lane, known.evidence) != (lane, lane.query_evidence):
                    self._unproven[namespace] = _Unproven(lane, lane.query_evidence)

    async def _probe(self, lane: Lifecycle) -> None:
        mongo, namespace = self._mongo, lane.namespace
        own = self._settings.for_collection(namespace)
        misses = await mongo.ask_source(find_misses, mongo, namespace, own, lane.query_evidence)
        lane.probed([it.reason("the collection") for it in misses or () if it.cause])
        if misses is not None and not misses:
            del self._unproven[namespace]
            self._proven.add(namespace)
