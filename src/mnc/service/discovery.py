"""Discovery finds new collections that match the globs in the settings.

A separate change stream shows the events of matching collections that aren't known yet. On the
first event of a collection, discovery stores a token document for it, with a position before that
event. Only then does it store its own position. So no event is missed after a crash, even if a
collection is created, written and dropped while no instance runs.

At the first start, discovery notes its position and then lists the existing collections. It does
the same if its position is no longer in the oplog, and the settings allow to continue.

Several instances can run discovery at the same time, because they store the same documents.

Dropping the database in MONGO_URI also drops these documents. A running connector writes them
again. One that was down begins a minute before the newest marker, but has lost the list of what it
had found: it publishes earlier changes of a collection once that exists again.
"""

import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

import structlog
import trio
from trio_util import AsyncValue

from mnc.config import CollectionSettings, Selection, Selections
from mnc.errors import MncError, PositionLostError, Reason, isolated
from mnc.lane.position_checks import check_past
from mnc.lane.resume_position import resume_from
from mnc.model import (
    ALL_DATABASES,
    NO_MESSAGE,
    ChangeEvent,
    Checkpoint,
    ClusterTime,
    Namespace,
    Position,
    ResumeToken,
    Snapshot,
)
from mnc.mongo.change_stream import MongoChangeStream, Reply
from mnc.mongo.checkpoint_store import MongoCheckpointStore
from mnc.mongo.discovery import MongoDiscoverySource
from mnc.tasks import count_failures, for_each, restart_delay_s, run_with_each
from mnc.telemetry.lane import DiscoveryTelemetry

DISCOVERY_NAME = ""
"""The collection name in discovery's own token document. No collection has an empty name."""

_IDLE_SAVE_S = 10.0
"""How often the position is stored while nothing is found, so that it stays in the oplog."""

_LAST_SAVE_S = 1.0

_DROPPED_S = 60
"""How long before the last marker to begin if the position was dropped."""


@dataclass(kw_only=True, eq=False)
class DatabaseDiscovery:
    """Finds the collections of one database, or of several that are in ALL_DATABASES."""

    database: str
    known: frozenset[str]
    """The collections that were named or found. Each found one has a token document."""
    wants: Callable[[str], bool]
    """Says which collections to look for."""
    source: MongoDiscoverySource
    store: MongoCheckpointStore
    rng: random.Random = field(default_factory=random.Random)
    settings_of: Callable[[Namespace], CollectionSettings]
    """Says whether a collection begins with a snapshot, and for a namespace without a collection,
    what to do if the position is no longer in the oplog: "stop", or continue from now. Then
    collections that were created in between begin now, those with "snapshot" with a snapshot."""
    observer: DiscoveryTelemetry
    markers: Callable[[], Awaitable[Iterable[Position]]]
    """Returns what the streams have."""

    def __post_init__(self) -> None:
        self._own = self._namespace(DISCOVERY_NAME)
        self._lost_history = self.settings_of(self._own).lost_history
        self._log = structlog.get_logger().bind(database=self.database or "*")
        self._is_complete = False
        self._failure: MncError | None = None

    def not_ready_because(self) -> Reason | None:
        """Return a sentence if collections may be missing from `known`, or None."""
        if (error := self._failure) is not None:
            return Reason(f"new collections can't be found: {error.message}", error.remedy)
        return None if self._is_complete else Reason("the collections are being looked for")

    async def run(self, changed: Callable[[], None]) -> None:
        """Look for collections until cancelled, and call `changed` when `known` has changed."""
        attempt = 0
        self._is_complete, self._failure = False, None
        while True:
            started_at = trio.current_time()
            with isolated() as outcome:
                await self._discover(changed)
            error = outcome.error
            assert error is not None  # noqa: S101 - otherwise it goes on
            ran_s = trio.current_time() - started_at
            attempt = count_failures(error, previous=attempt, ran_s=ran_s)
            delay_s = restart_delay_s(
                error, attempt=attempt, rng=self.rng, lost_history=self._lost_history
            )
            if str(error) != str(self._failure):
                self._log.warning("discovery.failed", **error.fields)
            self._failure = error
            await trio.sleep(float("inf") if delay_s is None else delay_s)

    async def _discover(self, changed: Callable[[], None]) -> None:
        # Read the position BEFORE the names. Then they include all that was found before it.
        stored = await self.load_position()
        self.known |= self._wanted(await self.store.watched(self.database))
        changed()  # now, because the next steps may fail
        position = await self._kept_or_renewed(stored)
        lost = None if position == stored else stored

        def first(namespace: Namespace) -> Position:
            own, begun = self.settings_of(namespace), Position(token=position)
            if own.takes_snapshots or (lost is not None and own.lost_history == "snapshot"):
                return begun.begin(Snapshot(position))
            return begun

        await self._add(await self.source.existing(), first, lost=lost)
        if lost is not None:
            # Report BEFORE saving: after a crash, twice is better than never. Save AFTER `_add`,
            # so that a crash doesn't lose the existing collections.
            self.observer.renewed(lost=lost, found=position)
            await self._save(position)
        changed()
        since = position.cluster_time
        while True:
            async with aclosing(await self.source.open(self.known, since=since)) as stream:
                reply = await self._watch(stream, after=position)
            changed()
            position = reply.token
            since = position.cluster_time
            if reply.invalidated:
                # The event that closes a stream is the only one with its cluster time.
                since = ClusterTime(since.seconds, since.increment + 1)

    async def load_position(self) -> ResumeToken:
        """Return the stored position of discovery, after creating it at the first start.

        Raises SourceError and CheckpointError.
        """
        checkpoint = await self.store.load(self._own)
        if checkpoint is None:
            marked = await self._newest_kept(await self._before_markers())
            earlier = await self._newest_kept(await self._of_earlier_searches())
            first = resume_from(marked, earlier) or _checkpoint(await self.source.current_token())
            checkpoint, _ = await self.store.create(self._own, first)
        return checkpoint.position.token

    async def _before_markers(self) -> list[ResumeToken]:
        """Return times at which a discovery has run whose token documents were dropped since."""
        store = await self.store.identity()
        return [
            ResumeToken.before(it.token.cluster_time.seconds - _DROPPED_S)
            for it in await self.markers()
            if it.store not in {None, store} and self.database in {it.database, ALL_DATABASES}
        ]

    async def _of_earlier_searches(self) -> list[ResumeToken]:
        """Return the positions for another stream, and for databases that a glob matches now."""
        found = [await self.store.elsewhere(self._own)]
        if self.database == ALL_DATABASES:
            for namespace in map(self._namespace, await self.store.watched(ALL_DATABASES)):
                if namespace.collection == DISCOVERY_NAME:
                    single = await self.store.load(namespace)
                    found.append(None if single is None else single.position)
        return [it.token for it in found if it is not None]

    async def _newest_kept(self, tokens: Collection[ResumeToken]) -> Checkpoint | None:
        """Return the newest of these positions, unless the oplog has lost it."""
        if tokens:
            with suppress(PositionLostError):
                await self._check_history(max(tokens))
                return _checkpoint(max(tokens))
        return None

    async def _check_history(self, position: ResumeToken) -> None:
        """Raise PositionLostError if `position` is no longer in the oplog."""
        stream = await self.source.open(self.known, since=position.cluster_time)
        async with aclosing(stream):
            await stream.next_reply(batch_size=1)  # `open` may not notice it

    async def _kept_or_renewed(self, position: ResumeToken) -> ResumeToken:
        """Return `position`, or now if it is lost and the settings allow to continue."""
        try:
            await self._check_history(position)
        except PositionLostError:
            if self._lost_history == "stop":
                raise
            now = await self.source.current_token()
            check_past(position, now=now)
            return now
        return position

    async def _watch(self, stream: MongoChangeStream, *, after: ResumeToken) -> Reply:
        """Read until a collection is found or the stream ends; return the last reply.

        New collections begin at `after`, which must be before the stream's first event.
        """
        saved_at = trio.current_time()
        while True:
            try:
                # A small batch, because only the first event of a collection matters.
                reply = await stream.next_reply(batch_size=100)
            except trio.Cancelled:
                # Collections that the next start adds begin here, and not some changes earlier.
                if trio.current_time() - saved_at >= _IDLE_SAVE_S / 2:
                    with trio.move_on_after(_LAST_SAVE_S, shield=True), isolated():
                        await self._save(after)
                raise
            names = (
                namespace.name_in(self.database)
                for change in reply.events
                for namespace in _collections(change)
            )
            found = self._wanted(names) - self.known
            first = Position(token=after)
            await self._add(found, lambda _: first)  # noqa: B023 - awaited here
            after = reply.token
            has_ended = bool(found) or reply.invalidated
            if has_ended or trio.current_time() - saved_at >= _IDLE_SAVE_S:
                # AFTER `_add`, so that a crash doesn't lose the new collections.
                await self._save(after)
                saved_at = trio.current_time()
            self._is_complete = True
            if after.cluster_time >= stream.opening_time:  # or what has failed may still follow
                self._failure = None
            if has_ended:
                return reply

    async def _add(
        self,
        names: Collection[str],
        first: Callable[[Namespace], Position],
        *,
        lost: ResumeToken | None = None,
    ) -> None:
        """Store a token document with the first position for each new collection.

        `lost` is the position that `first` replaces, if that was lost.
        """
        added: list[str] = []

        async def add(name: str) -> None:
            namespace = self._namespace(name)
            begun = first(namespace)
            await self.store.create(namespace, Checkpoint(position=begun, stream_seq=NO_MESSAGE))
            added.append(name)
            self._log.info("discovery.found", collection=str(namespace))
            if lost is not None:
                self.observer.found_late(namespace, lost=lost, found=begun.token)

        try:
            await for_each(sorted(set(names) - self.known), add, at_once=256)  # in one command
        finally:
            self.known |= set(added)

    async def _save(self, reached: ResumeToken) -> None:
        await self.store.save(self._own, _checkpoint(reached))

    def _wanted(self, names: Iterable[str]) -> AbstractSet[str]:
        return {name for name in names if self.wants(name)}

    def _namespace(self, name: str) -> Namespace:
        return Namespace.within(self.database, name)


def _checkpoint(token: ResumeToken) -> Checkpoint:
    return Checkpoint(position=Position(token=token), stream_seq=NO_MESSAGE)


def _collections(change: ChangeEvent) -> Iterator[Namespace]:
    """Yield the collections in an event. A rename has two."""
    for place in ("ns", "to"):
        match change.get(place):
            case {"db": str(database), "coll": str(name)}:
                yield Namespace(database=database, collection=name)


class Discovery:
    """Knows the watched collections, and finds those that globs match in any database."""

    def __init__(
        self,
        selections: AsyncValue[Selections],
        build: Callable[[str, Selection, Collection[str]], DatabaseDiscovery],
    ) -> None:
        """`build` gets a database, its selection and the names that are known."""
        self.current = selections
        """What to watch; it may change."""
        self._build = build
        self._by_database: Mapping[str, DatabaseDiscovery] = {}
        self.selections = selections.value
        """What `known` belongs to."""
        self._select(selections.value)

    @property
    def known(self) -> AbstractSet[str]:
        """The keys (`mnc.model.collection_key`) of the collections that were named or found."""
        home = self.selections.home
        return {*self.selections.names} | {
            Namespace.within(database, name).key(home=home)
            for database, discovery in self._by_database.items()
            for name in discovery.known
        }

    def not_ready_because(self) -> Reason | None:
        """Return a sentence if collections may be missing from `known`, or None."""
        if self.current.value is not self.selections:
            return Reason("the changed settings are being applied")
        for database, discovery in self._by_database.items():
            reason = discovery.not_ready_because()
            if reason is not None:
                where = f"database {database}" if database else "all databases"
                is_only = len(self._by_database) == 1
                return reason if is_only else Reason(f"{where}: {reason.message}", reason.remedy)
        return None

    async def begin(self, database: str) -> None:
        """Store the position from which on new collections of a database are found.

        Raises SourceError and CheckpointError.
        """
        selection = self.current.value.databases[database]
        await self._build(database, selection, selection.names).load_position()

    async def run(self, changed: Callable[[], None]) -> None:
        """Look for collections until cancelled, and call `changed` when `known` has changed."""

        async def run(selections: Selections) -> None:
            if selections is not self.selections:
                self._select(selections)
                changed()
            async with trio.open_nursery() as nursery:
                for discovery in self._by_database.values():
                    nursery.start_soon(discovery.run, changed)

        await run_with_each(self.current, run)

    def _select(self, selections: Selections) -> None:
        """Begin to look for other collections, and keep those that are still watched."""
        known = {name: discovery.known for name, discovery in self._by_database.items()}
        self.selections = selections
        self._by_database = {
            database: self._build(
                database,
                selection,
                {*selection.names, *filter(selection.wants, known.get(database, ()))},
            )
            for database, selection in selections.databases.items()
            if selection.globs
        }
