"""Find the workers for `mnc workers`, by the service's rules but without a running service."""

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

import click
import trio

from mnc.cli.nats_connection import connected_stream
from mnc.config import Settings
from mnc.errors import NatsUnavailableError
from mnc.formatting import format_names
from mnc.nats.connection.stream_api import StreamApi, StreamMessage
from mnc.nats.read.durable_consumers import ConsumerLister, ListedConsumer
from mnc.nats.read.lookup import MessageLookup
from mnc.service.health.consumer_watch import ConsumerWatch
from mnc.workers.progress import Worker

_Result = TypeVar("_Result")

_OBSERVED_S: Final = 1.5
"""The time between two listings. It outlasts the last pull of a replica that was just killed."""


@dataclass(frozen=True)
class WorkerLookup:
    """The streams in which a command looks. The methods block, and raise NatsError."""

    settings: Settings
    streams: Sequence[str]
    timeout_s: float

    def run(self, stream: str, action: Callable[[StreamApi], Awaitable[_Result]]) -> _Result:
        """Connect for one action, so that no connection has to outlast a question to the user."""

        async def connected() -> _Result:
            async with connected_stream(
                self.settings, "mnc workers", self.timeout_s, stream=stream
            ) as api:
                result = await action(api)
            return result  # noqa: RET504 - the block ends by cancelling its session

        return trio.run(connected)

    def all(self) -> Sequence[Worker]:
        """Return all workers, the worst of each stream first."""
        return [it for stream in self.streams for it in self.run(stream, self._observe)]

    def named(self, name: str) -> Worker:
        """Return one worker. Raises UsageError unless exactly one has this name."""
        workers = self.all()
        found = [it for it in workers if it.name == name]
        if not found:
            known = format_names(sorted(it.name for it in workers)) or "none"
            raise click.UsageError(f"there is no worker or consumer {name!r}; found: {known}")
        if len(found) > 1:
            raise click.UsageError(f"several streams have a worker {name!r}; pass --stream")
        return found[0]

    async def _observe(self, api: StreamApi) -> Sequence[Worker]:
        if len(self.streams) > 1 and await api.info() is None:
            return ()
        lister, subjects = ConsumerLister(api), self.settings.subjects_of(api.stream)
        watch = ConsumerWatch(MessageLookup(api), lister, subjects, search_s=math.inf)
        for passes in range(2):
            await trio.sleep(_OBSERVED_S if watch.workers else 0)
            while watch.passes == passes:
                # The watch would tolerate both a denial and an incomplete list.
                listed, silent = await lister.all()
                if silent:
                    raise NatsUnavailableError(
                        f"these consumers don't answer: {format_names(silent)}",
                        remedy="start the missing NATS servers",
                    )
                await watch.look(await api.leader_info(), None)
                if watch.count is None:
                    raise click.ClickException(next(watch.problems()).sentence)
                if watch.count == 0 and not any(it.is_durable for it in listed):
                    break
        return watch.workers


async def oldest_change(
    api: StreamApi, worker: Worker
) -> tuple[ListedConsumer, StreamMessage] | None:
    """Return the oldest change that a partition holds, or else the oldest that waits, or None.

    Unlike the service, this searches from the ack floor at any cost, because it must be exact.
    """
    lookup = MessageLookup(api)
    held = [it.consumer for it in worker.partitions if it.is_held]
    found = [
        (consumer, event)
        for consumer in held or [it for it in worker.consumers if it.backlog]
        for subject in consumer.filters
        if (event := await lookup.first(subject, consumer.next_seq))
    ]
    if not found:
        return None
    consumer, event = min(found, key=lambda it: it[1].stream_seq)
    return consumer, await lookup.whole(event) or event
