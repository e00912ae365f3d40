"""Remember a stream's workers, and create their consumers again if the stream is lost.

A worker's position is lost with its stream. A replica that starts afterwards looks like a new
worker, so with `from_now`, it would skip all that the replacement already has. The consumers are
therefore created before the replacement's first message, and begin at its start.

A backup or a promoted mirror has messages that the workers have already handled, so only a stream
that has never had a message gets their consumers.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from operator import ne
from typing import Any, Final

import structlog
import trio

from mnc.errors import CheckpointError, NatsError
from mnc.mongo.checkpoints.workers import Configs, KnownWorkers, MongoWorkers
from mnc.nats.config.stream_info import StreamInfo
from mnc.nats.connection.stream_api import StreamApi
from mnc.service.health.consumer_watch import ConsumerWatch
from mnc.support.quoting import shell_word
from mnc.workers import requests
from mnc.workers.layout import is_worker, possible_workers, remembered_config, restored_configs

_COMPARE_S: Final = 60.0
"""How often to read the record although no worker has changed, in case it was dropped."""


class WorkerMemory:
    """Keeps the record of one stream's workers, from the listings of its `ConsumerWatch`."""

    def __init__(self, api: StreamApi, store: MongoWorkers, watch: ConsumerWatch) -> None:
        self._api, self._store, self._watch = api, store, watch
        self._restored_in = ""
        """The creation time of the last stream that `restore` has completed."""
        self._log = structlog.get_logger().bind(stream=api.stream)

    async def run(self) -> None:
        """Keep the record up to date, until cancelled."""
        recorded, compare_at = None, math.inf
        info = None
        while True:
            info = await self._watch.listed_in.wait_value(partial(ne, info))
            assert info is not None  # noqa: S101 - only the initial value is None
            firsts = {it.name: it.consumers[0] for it in self._watch.workers}
            configs = {name: remembered_config(it) for name, it in firsts.items() if is_worker(it)}
            unsure = set[str]().union(*map(possible_workers, self._watch.silent))
            listing = info.created, info.state.last_seq > 0, configs, unsure
            if listing != recorded or (configs and trio.current_time() >= compare_at):
                with suppress(CheckpointError, NatsError):  # the lanes report both
                    await self._record(info, configs, unsure)
                    recorded, compare_at = listing, trio.current_time() + _COMPARE_S

    async def _record(self, info: StreamInfo, listed: Configs, unsure: set[str]) -> None:
        """Store a listing that began at `info`. The workers in `unsure` may have been silent."""
        known = await self._store.read()
        # An empty stream may still be waiting for `restore`.
        is_empty = not info.state.last_seq
        kept = {name: it for name, it in known.configs.items() if is_empty or name in unsure}
        now = KnownWorkers(info.created, kept | dict(listed))
        if now == known or not (now.configs or known.configs):
            return
        if (await self._api.leader_info()).created != info.created:  # lost during the listing
            return
        await self._store.write(now)
        if info.created not in {known.stream_created, self._restored_in}:
            for name in sorted(known.configs.keys() - now.configs.keys()):
                self._warn(name, "the stream was replaced by one that already had messages", "TIME")

    async def restore(self, info: StreamInfo) -> None:
        """Create the remembered workers in a stream that has never had a message.

        A worker that NATS rejects is only logged. Raises CheckpointError and NatsError.

        Cancellation: some consumers may exist, and another call creates the others.
        """
        if info.created == self._restored_in:
            return
        denial = None
        for name, config in (await self._store.read()).configs.items():
            if error := denial or await self._create(name, config, info.created):
                self._warn(name, error.message, "start")
                # Each request that JetStream doesn't answer would delay the events by seconds.
                denial = error if error.code is None else None
        self._restored_in = info.created

    async def _create(self, name: str, config: Mapping[str, Any], created: str) -> NatsError | None:
        """Return why a worker can't be created, unless the stream is unavailable."""
        try:
            if await requests.create(self._api, restored_configs(config, created)):
                self._log.info("worker.restored", worker=name)
        except NatsError as error:
            await self._api.leader_info()  # behind a leaf node, a denial looks like an outage
            return error
        return None

    def _warn(self, name: str, reason: str, start: str) -> None:
        self._log.warning(
            "worker.not_restored",
            worker=name,
            reason=reason,
            remedy="the worker's next start may skip changes, so then run `mnc workers restart "
            f"{shell_word(name)} --from {shell_word(start)}`; see docs/workers.md#a-lost-stream",
        )
