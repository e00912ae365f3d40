"""Follow what a running service should watch, and check whether it can be watched.

Of the settings, only MONGO_WATCH_COLLECTIONS can change without a restart. Its current value is in
an AsyncValue, which those who need it follow.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Final

import structlog
import trio
from trio_util import AsyncValue

from mnc.concurrency.rerun import run_with_each
from mnc.config import Selections, Settings, SuspiciousEntry
from mnc.errors import ConfigError, Reason, SourceError, SourceRefusedError
from mnc.lifecycle import Lifecycles
from mnc.mongo.connection import MongoConnection
from mnc.mongo.discovery import find_unwatchable, list_suspicious_entries, missing_databases

_POLL_S: Final = 2.0
_LIVE: Final = "mongo_watch_collections"
_RETRY_S = 5.0


class SettingsFile:
    """Follows the TOML file of a service that runs."""

    def __init__(self, path: str, settings: Settings, load: Callable[[], Settings]) -> None:
        """Start with `settings`, which `load` reads again; it raises ConfigError if it can't."""
        self.asked = AsyncValue(0)
        """Grows when somebody asks to read the file now."""
        self._path = path
        self._settings = settings
        self.watched = settings.mongo_watch_collections
        """The entries of MONGO_WATCH_COLLECTIONS that are in force."""
        self._load = load
        self._problem: Reason | None = None
        self._log = structlog.get_logger()

    def warnings(self) -> Sequence[Reason]:
        """Return why the file doesn't count as it is now, if it doesn't."""
        return [self._problem] if self._problem else ()

    async def follow(self, selections: AsyncValue[Selections]) -> None:
        """Read the file when it has changed or `asked` has, and change `selections`."""
        seen = _identity(self._path), self.asked.value
        while True:
            with trio.move_on_after(_POLL_S):
                await self.asked.wait_value(lambda times: times != seen[1])  # noqa: B023 - awaited here
            found = _identity(self._path), self.asked.value
            if found != seen:
                seen = found
                self._read(selections)

    def _read(self, selections: AsyncValue[Selections]) -> None:
        try:
            new = self._load()
        except ConfigError as error:
            problem = f"the changed settings are wrong, so the earlier ones count: {error.message}"
            self._problem = Reason(problem, error.remedy)
            self._log.error("settings.refused", error=str(error))
            return
        if new.mongo_watch_collections != self.watched:
            self.watched = new.mongo_watch_collections
            selections.value = new.selections
            self._log.info("settings.changed", watched=",".join(self.watched))
        live = {_LIVE, *self._settings.reloaded_secrets}
        waiting = ",".join(
            name.upper()
            for name in Settings.model_fields
            if name not in live and getattr(new, name) != getattr(self._settings, name)
        )
        self._problem = None
        if waiting:
            self._problem = Reason(f"{waiting} changed in {self._path}", "restart mnc")
            remedy = "restart mnc, so that these changes of the file count"
            self._log.warning("settings.need_restart", settings=waiting, remedy=remedy)


def _identity(path: str) -> tuple[int, int, int] | None:
    """Return what changes with a file, also if it is replaced; None if it is gone."""
    try:
        found = os.stat(path)  # noqa: PTH116 - follows links, as a ConfigMap has them
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns, found.st_size


class SelectionCheck:
    """Compares MONGO_WATCH_COLLECTIONS with the databases and collections in MongoDB."""

    def __init__(
        self, mongo: MongoConnection, selections: AsyncValue[Selections], lanes: Lifecycles
    ) -> None:
        self._mongo = mongo
        self._selections = selections
        self._lanes = lanes
        self._suspicious_entries: Sequence[SuspiciousEntry] = ()
        self._unwatchable: dict[str, Sequence[SourceRefusedError]] = {}
        """By database, the owned collections that have no change events, or no longer."""

    def not_ready_because(self) -> Reason | None:
        """Return a sentence that corrects an entry if one is certainly wrong, or None."""
        for entry in self._suspicious_entries:
            if entry.is_sure:
                return Reason(f"{entry.setting}: {entry.problem}", entry.remedy)
        errors = chain.from_iterable(self._unwatchable.values())
        return next((Reason(error.message, error.remedy) for error in errors), None)

    async def run(self) -> None:
        """Check once MongoDB can be reached, and again while an entry is certainly wrong.

        A collection that doesn't exist yet is fine. But a view or a time series may take its name
        at any time, and MongoDB doesn't report that.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_with_each, self._selections, self._check)
            nursery.start_soon(self._check_kinds)

    async def _check(self, selections: Selections) -> None:
        mongo, home = self._mongo, selections.home
        others = [name for name in selections.named_databases if name != home]
        missing: Sequence[str] = ()
        while True:
            try:
                if others:
                    missing = await mongo.ask_source(missing_databases, mongo.client, others)
                await self._find_suspicious_entries(selections)
                break
            except SourceError:  # the lanes report it
                await trio.sleep(_RETRY_S)
        log = structlog.get_logger()
        for entry in self._suspicious_entries:
            log.warning("settings.misread", problem=entry.problem, remedy=entry.remedy)
        for database in missing:
            log.warning(
                "mongo.database_missing",
                database=database,
                remedy="in MONGO_WATCH_COLLECTIONS, the part before the first dot is a database; "
                f"write a collection of {home} with a dot in its name as {home}.{database}.NAME",
            )
        while any(entry.is_sure for entry in self._suspicious_entries):
            await trio.sleep(_RETRY_S)
            with suppress(SourceError):
                await self._find_suspicious_entries(selections)

    async def _check_kinds(self) -> None:
        while True:
            await trio.sleep(_RETRY_S)
            names = defaultdict[str, list[str]](list)
            for lane in self._lanes.current():
                names[lane.namespace.database].append(lane.namespace.collection)
            for database in self._unwatchable.keys() - names:
                del self._unwatchable[database]
            for database, collections in names.items():
                with suppress(SourceError):
                    found = await find_unwatchable(self._mongo, database, collections)
                    self._unwatchable[database] = found
                await trio.sleep(0.05)  # there may be thousands of databases

    async def _find_suspicious_entries(self, selections: Selections) -> None:
        self._suspicious_entries = await self._mongo.ask_source(
            list_suspicious_entries, self._mongo.client, selections
        )
