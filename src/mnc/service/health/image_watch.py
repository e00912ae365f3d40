"""Reports the collections that lack the pre- and post-images of their settings.

With `required`, such a collection looks healthy until its first update stops it, and enabling the
images then comes too late. So the report has to follow the collection's creation within seconds.

MongoDB lists one database at a time. Only the *unsettled* collections are therefore polled often:
those that are absent, lack their images, or were just acquired, dropped or replaced. All others
get a slow round, because only `collMod` can take their images away.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import Final

import structlog
import trio

from mnc.config import Settings
from mnc.errors import Reason, SourceError
from mnc.lifecycle import Lifecycle, Lifecycles
from mnc.model import Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.failures import DENIED
from mnc.mongo.filters.images import (
    NOT_PERMITTED,
    Effect,
    effect_of_missing_images,
    wants_images,
)
from mnc.mongo.filters.probes import have_images
from mnc.problems import Problem
from mnc.support.concurrency.fan_out import in_turns

_POLL_S: Final = 2.0

_REST_FACTOR: Final = 10
_MAX_REST_S: Final = 30.0
"""The rest is `_REST_FACTOR` times as long as the poll, unless the poll waited for an outage."""

_ROUND_S: Final = 30.0
"""The least time between two rounds over all collections. Each database adds a second."""

_DENIED_S: Final = 600.0
"""How long a database isn't asked again after a denial, which MongoDB logs."""


class ImageWatch:
    """Notes in the lifecycles of the owned collections whether they lack their images."""

    def __init__(self, mongo: MongoConnection, settings: Settings, lanes: Lifecycles) -> None:
        self._mongo = mongo
        self._settings = settings
        self._lanes = lanes
        self._effect_of = cache(effect_of_missing_images)
        self._owned = dict[Namespace, tuple[Lifecycle, int]]()
        """The collections that want images, each with the last known count of its boundaries."""
        self._unsettled = set[Namespace]()
        self._lacking = set[Namespace]()
        self._denied_until = dict[str, float]()
        self._logged = set[str]()

    def problems(self) -> Iterable[Problem]:
        """Return nothing. The lifecycles have the problems, so all instances show them."""
        return ()

    async def run(self) -> None:
        """Run until cancelled."""
        if not any(map(wants_images, self._settings.for_sections)):
            return
        round_at = -math.inf
        while True:
            began_at = trio.current_time()
            await self._follow_lanes()
            if began_at >= round_at:
                self._unsettled.update(self._owned)
                round_at = began_at + _ROUND_S + len({it.database for it in self._owned})
            await self._poll()
            rest_s = min(_REST_FACTOR * (trio.current_time() - began_at), _MAX_REST_S)
            await trio.sleep(max(rest_s, _POLL_S))

    async def _follow_lanes(self) -> None:
        async for namespace, lane in in_turns(self._lanes.changes(self).items()):
            if lane is None:
                self._owned.pop(namespace, None)
                self._unsettled.discard(namespace)
                self._lacking.discard(namespace)
            elif self._owned.get(namespace) != (lane, lane.boundaries) and wants_images(
                self._settings.for_collection(namespace)
            ):
                self._owned[namespace] = lane, lane.boundaries
                self._unsettled.add(namespace)

    async def _poll(self) -> None:
        by_database = defaultdict[str, list[Namespace]](list)
        for namespace in self._unsettled:
            by_database[namespace.database].append(namespace)
        lacked = {*self._lacking}
        for database, asked in by_database.items():
            with suppress(SourceError):  # the lanes report it
                found = await self._ask(database, asked)
                self._unsettled -= {it for it in asked if found.get(it)}
                self._lacking -= {*asked}
                self._lacking |= {it for it in found if not found[it]}
        for namespace in lacked - self._lacking:
            self._owned[namespace][0].lacks_images(None)
        await self._report()

    async def _ask(self, database: str, asked: list[Namespace]) -> Mapping[Namespace, bool]:
        if trio.current_time() < self._denied_until.get(database, -math.inf):
            return {}
        try:
            return await self._mongo.ask_source(have_images, self._mongo, asked)
        except SourceError as error:
            if error.code in DENIED:
                self._denied_until[database] = trio.current_time() + _DENIED_S
                self._log(NOT_PERMITTED)
            raise

    async def _report(self) -> None:
        """Give collections with the same effect the same text, so that they are shown as one."""
        alike = defaultdict[Effect, list[Namespace]](list)
        async for namespace in in_turns(self._lacking):
            alike[self._effect_of(self._settings.for_collection(namespace))].append(namespace)
        for effect, namespaces in alike.items():
            reason = effect.reason(namespaces)
            self._log(reason)
            if effect.kind is not None:
                async for it in in_turns(namespaces):
                    self._owned[it][0].lacks_images(Problem(effect.kind, reason, collection=it))

    def _log(self, reason: Reason) -> None:
        if reason.message not in self._logged:
            self._logged.add(reason.message)
            log = structlog.get_logger()
            log.warning("settings.misread", problem=reason.message, remedy=reason.remedy)
