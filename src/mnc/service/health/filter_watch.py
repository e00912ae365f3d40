"""Reports pipelines, exclusions and paths of fields that can't have their intended effect."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import structlog
import trio

from mnc.config import Selections, Settings
from mnc.config.filter_mistakes import (
    doubtful_paths,
    doubtful_update_tests,
    listed_paths,
    post_image_hints,
    setting_mistakes,
)
from mnc.errors import Reason, SourceError
from mnc.model import Namespace
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.probes import (
    find_absent_paths,
    find_exclusion_mistakes,
    find_setting_mistakes,
)
from mnc.mongo.read.discovery import watched_collections
from mnc.problems import Kind, Problem

_POLL_S: Final = 5.0
_RETRY_S: Final = 30.0
_REPEAT_S: Final = 600.0
"""A new collection or document can reveal a mistake, or show that an odd name is real."""


class FilterWatch:
    """Checks the filters at the start, periodically, and when the watched collections change."""

    def __init__(
        self, mongo: MongoConnection, settings: Settings, entries: Callable[[], Sequence[str]]
    ) -> None:
        """`entries` returns the present MONGO_WATCH_COLLECTIONS."""
        self._mongo = mongo
        self._settings = settings
        self._entries = entries
        self._of_settings = setting_mistakes(settings)
        self._of_exclusions: Sequence[Reason] = ()
        self._of_paths: Sequence[Reason] = ()
        self._sampled: Sequence[str] = ()
        """The entries for whose collections the paths were searched."""
        self._logged = set[Reason]()

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each mistake."""
        for reason in (*self._of_settings, *self._of_exclusions, *self._of_paths):
            yield Problem(Kind.FILTER_INEFFECTIVE, reason)

    async def run(self) -> None:
        """Run until cancelled."""
        self._log(*self._of_settings, *post_image_hints(self._settings))
        while True:
            entries, wait_s = self._entries(), _RETRY_S
            with suppress(SourceError):  # the lanes report it
                await self._check(entries)
                wait_s = _REPEAT_S
            with trio.move_on_after(wait_s):
                while self._entries() == entries:  # noqa: ASYNC110 - the file is polled, too
                    await trio.sleep(_POLL_S)

    async def _check(self, entries: Sequence[str]) -> None:
        mongo, settings = self._mongo, self._settings
        self._of_exclusions = await find_exclusion_mistakes(
            partial(watched_collections, mongo), settings, entries
        )
        self._log(*self._of_exclusions)
        has_paths = any(any(listed_paths(own)) for own in settings.for_sections)
        if has_paths and (self._of_paths or entries != self._sampled):
            watched = await self._watched(entries)
            try:
                self._of_paths, others = await find_absent_paths(mongo, settings, watched)
            except SourceError:
                if self._sampled:
                    raise
                # One collection that can't be sampled must not hide a mistake.
                self._of_paths, others = [*doubtful_paths(settings, watched).values()], ()
            self._sampled = entries
            self._log(*self._of_paths, *others)
        if settings.collections or doubtful_update_tests(settings):
            watched = await self._watched(entries)
            self._of_settings = await find_setting_mistakes(mongo, settings, watched)
            self._log(*self._of_settings)

    async def _watched(self, entries: Sequence[str]) -> Sequence[Namespace]:
        home = self._settings.mongo_database
        reserved = (self._settings.mongo_resume_tokens_collection,)
        selections = Selections.of(entries, home=home, reserved=reserved)
        return await watched_collections(self._mongo, selections)

    def _log(self, *reasons: Reason) -> None:
        log = structlog.get_logger()
        for reason in reasons:
            if reason not in self._logged:
                self._logged.add(reason)
                log.warning("settings.misread", problem=reason.message, remedy=reason.remedy)
