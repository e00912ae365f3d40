"""Record the events that workers hadn't handled when their stream was lost.

Both facts outlast the stream in MongoDB: a checkpoint has the sequence number of its collection's
last event, and the record of workers says how far each worker had got at its last listing. What a
worker has handled since that listing, up to ten seconds earlier, therefore counts as lost too.
Changes after a checkpoint aren't lost, because the collection publishes them to the new stream.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

from trio_util import AsyncValue

from mnc.config import Selections, Settings
from mnc.model import Namespace
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.workers import BacklogStart
from mnc.nats.read.durable_consumers import ListedConsumer
from mnc.position.model import SavedCheckpoint
from mnc.problems import Kind
from mnc.service.health.consumer_losses import MAX_ENTRIES
from mnc.support.concurrency.fan_out import for_each, in_turns
from mnc.workers.audience import collection_filter
from mnc.workers.layout import worker_name


@dataclass(frozen=True)
class LostBacklogs:
    """Finds the lost backlogs of one stream's workers."""

    settings: Settings
    selections: AsyncValue[Selections]
    store: MongoCheckpointStore
    stream: str

    async def record(
        self, workers: Sequence[tuple[ListedConsumer, BacklogStart]]
    ) -> Mapping[str, int]:
        """Record a loss for each collection in which one of the `workers` had unhandled events.

        Returns the Unix time of the oldest loss of each worker that has one, which may stem from an
        earlier stream. Call this before the lanes save checkpoints for the new stream.

        Raises CheckpointError. A repeated call has no further effect.
        """
        if not workers:
            return {}
        checkpoints = await self._checkpoints()
        subjects = self.settings.subjects_of(self.stream)
        for consumer, start in workers:
            reads = collection_filter(consumer, self.settings, subjects)
            affected = [
                (namespace, saved)
                async for namespace, saved in in_turns(checkpoints.items())
                if _has_events_from(start, saved) and reads(namespace)
            ]
            record = partial(self._record, worker_name(consumer), start)
            await for_each(affected[: MAX_ENTRIES // len(workers)], record)
        recorded = await self.store.losses.in_streams([self.stream], self.selections.value)
        latest_first = sorted(recorded, key=attrgetter("since_s"), reverse=True)
        return {it.consumer: it.since_s for it in latest_first if it.consumer}

    async def _checkpoints(self) -> Mapping[Namespace, SavedCheckpoint]:
        watched = self.selections.value
        namespaces = [
            namespace
            for stream, namespace in await self.store.all_keys()
            if stream == self.stream and watched.wants(namespace)
        ]
        found = await self.store.load_all(namespaces)
        return {name: it for name, it in found.items() if isinstance(it, SavedCheckpoint)}

    async def _record(
        self, worker: str, start: BacklogStart, affected: tuple[Namespace, SavedCheckpoint]
    ) -> None:
        namespace, saved = affected
        last_change_s = saved.position.quiet_from.seconds
        await self.store.losses.record(
            Kind.CONSUMER_LOST_EVENTS,
            namespace,
            since_s=min(start.since_s, last_change_s),  # the collection may have been lagging
            until_s=last_change_s + 1,
            consumer=worker,
        )


def _has_events_from(start: BacklogStart, saved: SavedCheckpoint) -> bool:
    """Return whether a collection has published an event at or after the start of a backlog."""
    if saved.origin is None or saved.origin.stream != start.stream_created:
        return False  # the sequence numbers are those of another stream
    last_seq = saved.stream_seq if saved.last_event_seq is None else saved.last_event_seq
    return last_seq >= start.seq
