"""Decide whether a collection that arrives with its documents gets a snapshot.

`$out` and `renameCollection` put a collection in place with a single `rename` event, so only a
snapshot can publish the documents. What follows that event depends on the name:

| The name | Gets a snapshot from |
| --- | --- |
| is new to discovery | its first checkpoint |
| was dropped, and isn't released yet | a request, unless the event begins one as in the next row |
| belongs to a collection, which is replaced | the event itself, if it `snapshots_after_renames` |

The arrival may be a backup of a collection whose section hides fields, and nothing reveals where
the documents of `$out` came from. So under a glob that hides less than a section (`ExposingGlobs`),
each of these snapshots is *withheld*: discovery records the loss `snapshot_withheld` instead. While
a collection has that loss, only an operator can begin its snapshot. The loss ends with that
snapshot, or with the collection.
"""

from collections.abc import Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from mnc.concurrency.fan_out import for_each
from mnc.config import CollectionSettings
from mnc.model import NO_MESSAGE, Namespace, ResumeToken, Snapshot
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.mongo.read.discovery import MongoDiscoverySource
from mnc.mongo.read.name_history import NameHistory
from mnc.position.model import LaneProgress, Position
from mnc.problems import Kind
from mnc.service.discovery_state import AT_ONCE


@dataclass(frozen=True, kw_only=True)
class Arrivals:
    """Begins, requests or withholds the snapshots of one discovery's collections.

    The methods raise SourceError and CheckpointError. A repeated call has no further effect,
    because discovery reads events again after a crash, and may run on several instances.
    """

    source: MongoDiscoverySource
    store: MongoCheckpointStore
    requests: MongoRequests
    settings_of: Callable[[Namespace], CollectionSettings]
    exposed_by: Callable[[Namespace], Collection[str]]
    """See `ExposingGlobs.exposed_by`."""

    async def first_positions(
        self, histories: Mapping[Namespace, NameHistory], start: ResumeToken
    ) -> Mapping[Namespace, Position]:
        """Return where the new collections begin whose first events discovery has just read."""
        arrived = {
            namespace: history.renamed_at
            for namespace, history in histories.items()
            if history.renamed_at and history.exists and self.settings_of(namespace).takes_snapshots
        }
        withheld = {name: token for name, token in arrived.items() if self.exposed_by(name)}
        await self._withhold(withheld)
        return self._positions(histories, start, with_snapshot=arrived.keys() - withheld)

    async def listed_positions(
        self, listed: Collection[Namespace], start: ResumeToken, *, has_gap: bool
    ) -> Mapping[Namespace, Position]:
        """Return where the new collections begin that discovery has listed at its start.

        They begin with a snapshot if their settings ask for one, unless they may be exposing
        copies that have appeared since `start`. `has_gap` means that the events before `start`
        have left the oplog, so that any of these collections may have arrived unseen.
        """
        if not listed:
            return {}
        found = await self.source.histories(since=start)
        histories = {name: found.get(name, NameHistory()) for name in listed}
        with_snapshot = {
            namespace
            for namespace in listed
            if (own := self.settings_of(namespace)).takes_snapshots
            or (has_gap and own.lost_history == "snapshot")
        }
        # A collection that moves to another stream is new there, and must take its loss along.
        moved = await self.store.losses.withheld_in(await self.store.all_streams())
        withheld = dict.fromkeys(moved.intersection(listed), start)
        for namespace in [name for name in with_snapshot if self.exposed_by(name)]:
            history = histories[namespace]
            if history.renamed_at or has_gap:
                withheld[namespace] = history.renamed_at or start
            elif history.created_at:
                # Its events have its documents, except those that `cloneCollectionAsCapped` copies.
                with_snapshot.remove(namespace)
        await self._withhold(withheld)
        return self._positions(histories, start, with_snapshot=with_snapshot - withheld.keys())

    async def follow(
        self,
        histories: Mapping[Namespace, NameHistory],
        start: ResumeToken,
        *,
        dropped: Collection[Namespace],
    ) -> None:
        """Act on the events of known collections. Those in `dropped` were gone at `start`."""

        async def follow(namespace: Namespace) -> None:
            history, own = histories[namespace], self.settings_of(namespace)
            if not history.exists:
                await self.note_gone([namespace])
            elif history.renamed_at is None:
                if history.created_at and (history.was_dropped or namespace in dropped):
                    await self._lift(namespace, until=history.created_at)
            elif own.snapshots_after_renames or (own.takes_snapshots and history.was_vacant):
                if self.exposed_by(namespace):
                    await self._withhold({namespace: history.renamed_at})
                elif not own.snapshots_after_renames:
                    await self._request(namespace, start, renamed_at=history.renamed_at)

        await for_each(histories, follow, at_once=AT_ONCE)

    async def note_gone(self, namespaces: Collection[Namespace]) -> None:
        """End the losses of dropped collections, unless their names are in use again."""
        streams = {self.settings_of(name).nats_stream_name for name in namespaces}
        withheld = (await self.store.losses.withheld_in(streams)).intersection(namespaces)
        if withheld:
            now = await self.source.current_token()
            for namespace in withheld.difference(await self.source.existing(among=withheld)):
                await self._lift(namespace, until=now)

    def _positions(
        self,
        histories: Mapping[Namespace, NameHistory],
        start: ResumeToken,
        *,
        with_snapshot: AbstractSet[Namespace],
    ) -> Mapping[Namespace, Position]:
        positions = {}
        for namespace, history in histories.items():
            position = Position(token=start)
            if history.began_by_rename and "rename" not in self.settings_of(namespace).operations:
                # Skip the rename, or the lane would warn that consumers keep old documents.
                position = Position(token=history.began_by_rename)
            if namespace in with_snapshot:
                position = position.begin(Snapshot(position.token))
            positions[namespace] = position
        return positions

    async def _request(
        self, namespace: Namespace, start: ResumeToken, *, renamed_at: ResumeToken
    ) -> None:
        if await self.store.load(namespace) is None:  # it was dropped with its database
            first = LaneProgress(position=Position(token=start), stream_seq=NO_MESSAGE)
            await self.store.create_found(namespace, first, after=None)
        found_at = await self.source.current_token()
        await self.requests.snapshot_arrival(namespace, renamed_at=renamed_at, found_at=found_at)

    async def _withhold(self, arrived: Mapping[Namespace, ResumeToken]) -> None:
        """Record the losses. Call this BEFORE a new collection gets a checkpoint, and so a lane."""
        losses = self.store.losses

        async def withhold(namespace: Namespace) -> None:
            at_s, earlier = arrived[namespace].seconds, await losses.withholding(namespace)
            if any(loss.until_s >= at_s for loss in earlier):
                return
            await losses.record(Kind.SNAPSHOT_WITHHELD, namespace, since_s=at_s, until_s=at_s)
            # A snapshot that was meant for the replaced collection would read the copy.
            if (state := await self.requests.state(namespace)) and any(state.snapshots):
                await self.requests.cancel(namespace)

        await for_each(arrived, withhold, at_once=AT_ONCE)

    async def _lift(self, namespace: Namespace, *, until: ResumeToken) -> None:
        """Remove the loss of an arrival up to `until`, whose documents are gone."""
        losses = await self.store.losses.withholding(namespace)
        await self.store.losses.remove(loss for loss in losses if loss.until_s <= until.seconds)
