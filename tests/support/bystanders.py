"""Three correctly filtered consumers of one collection, as a production stream has them.

Some requests cost nats-server nothing until the stream has consumers. After a purge, for example,
the server counts the backlog of every consumer again, while publishing waits. So benchmarks and the
soak test run beside these *bystanders*:

| Consumer | Starts | Reads |
| --- | --- | --- |
| WORKER, the Python client's `work` | at the stream's end | up to 100 events/s per partition |
| STOPPED | in the middle, where counting costs the most | nothing |
| LAGGING | in the middle | 5 events/s |

    with Bystanders(url, "cs", "orders", folder=folder) as bystanders:
        bystanders.wait_ready()
        ...

They run in a separate process, wait for the stream and the collection, and retry after every error.
Consumers that get lost are created again. Bystanders are only a load: they check no events.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

import nats
from nats.js.api import DeliverPolicy
from tests.support.jetstream import ask_jetstream

from mnc.commands.embedded.servers import ServerProcess

sys.path.append(str(Path(__file__).parents[2] / "clients" / "python"))  # for the benchmarks
from mnc_client import ChangesLostError, describe, work

WORKER, STOPPED, LAGGING = _NAMES = ("bystander-worker", "bystander-stopped", "bystander-lagging")

PARTITIONS = 8
PARTITIONED = "{stream}.{collection}.{partition:N}.{operation}.{id}".replace("N", str(PARTITIONS))
"""A NATS_SUBJECT that gives the worker a consumer per partition, with two filters each."""

_HANDLER_S = 0.01
"""Keeps a worker with a backlog from taking a core away from the measured processes."""

_ACK_WAIT_S = 5
"""How long a partition stalls when a fault swallows a delivery."""

_LAGGING_PER_S = 5
_RETRY_S = 0.5
_READY_S = 120


class Bystanders:
    """Runs the consumers during a `with` block. `url` may be a comma-separated list."""

    def __init__(self, url, stream, collection, *, folder):
        self._url, self._stream, self._collection = url, stream, collection
        self._folder = folder

    def __enter__(self):
        python = ["/usr/bin/env", f"PYTHONPATH={Path(__file__).parents[2]}", sys.executable, "-u"]
        self._process = ServerProcess(  # which doesn't outlive an interrupted test
            f"bystanders-{self._stream}-{self._collection}",
            [*python, "-m", __name__, self._url, self._stream, self._collection],
            port=0,
            data_dir=self._folder,
        )
        return self

    def __exit__(self, *_):
        was_alive = self._process.is_alive
        self._process.kill()
        assert was_alive, f"the bystanders exited: {self._process.log_text()}"

    def wait_ready(self):
        """Wait until all consumers exist. The collection needs a marker or an event for that."""

        def is_ready():
            configs = {name: info["config"] for name, info in self.consumers().items()}
            if WORKER not in configs:
                return False
            return len(configs) == int(configs[WORKER]["metadata"]["mnc.count"]) + 2

        self._process.wait_until(is_ready, timeout_s=_READY_S)

    def consumers(self):
        """Return JetStream's info about each consumer by its name; empty during an outage."""
        try:
            listed = ask_jetstream(self._url, f"CONSUMER.LIST.{self._stream}").get("consumers")
        except OSError:
            return {}
        return {it["name"]: it for it in listed or () if it["name"].startswith(_NAMES)}

    def received(self, name):
        """Return the number of deliveries to WORKER or LAGGING so far."""
        return self._process.log_path.read_text().splitlines().count(name)


# --- the process ---------------------------------------------------------------------------------


async def _run(url, stream, collection):
    async def keep_running(job):
        while True:
            client = await nats.connect(
                url.split(","),
                max_reconnect_attempts=-1,
                reconnect_time_wait=_RETRY_S,
                error_cb=_log,
            )
            while not client.is_closed:
                try:
                    await job(client.jetstream(), stream, collection)
                except Exception as error:  # noqa: BLE001 - as a service manager would
                    await _log(error)
                await asyncio.sleep(_RETRY_S)

    await asyncio.gather(keep_running(_work), keep_running(_lag))


async def _log(line):
    print(line)  # noqa: T201 - the output is the log


async def _work(jetstream, stream, collection):
    async def handle(_):
        await asyncio.sleep(_HANDLER_S)
        await _log(WORKER)

    options = {"from_now": True, "accept_unreadable": True, "ack_wait_s": _ACK_WAIT_S}
    try:
        await work(jetstream, stream, collection, WORKER, handle, **options)
    except ChangesLostError:  # the subjects may have changed, which makes all filters obsolete
        for consumer in await jetstream.consumers_info(stream):
            if consumer.name.startswith(_NAMES):
                await jetstream.delete_consumer(stream, consumer.name)
        raise


async def _lag(jetstream, stream, collection):
    """Create STOPPED and LAGGING if they are missing, and read slowly until no event arrives."""
    existing = {it.name for it in await jetstream.consumers_info(stream)}
    if WORKER not in existing:  # the collection's subjects aren't known yet
        return
    for name in {STOPPED, LAGGING} - existing:
        state = (await jetstream.stream_info(stream)).state
        await jetstream.add_consumer(
            stream,
            durable_name=name,
            filter_subject=(await describe(jetstream, stream, collection)).subject,
            deliver_policy=DeliverPolicy.BY_START_SEQUENCE,
            opt_start_seq=max((state.first_seq + state.last_seq) // 2, 1),
        )
    subscription = await jetstream.pull_subscribe_bind(LAGGING, stream)
    try:
        with suppress(TimeoutError):
            while True:
                (message,) = await subscription.fetch(1, timeout=2)
                await message.ack()
                await _log(LAGGING)
                await asyncio.sleep(1 / _LAGGING_PER_S)
    finally:
        await subscription.unsubscribe()


if __name__ == "__main__":
    asyncio.run(_run(*sys.argv[1:]))
