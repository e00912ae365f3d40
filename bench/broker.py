"""Measure nats-server alone, with atomic batches such as mnc sends.

    python -m bench.broker [--messages 60000] [--batch 1000]

Four lanes publish one batch at a time, like four busy collections. The stream is on one server, or
replicated on three. The rate also depends on this process, which shares the machine; CPU is that of
all servers.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from uuid import uuid4

import click
import nats
from nats.aio.client import Client
from tests.support.jetstream import ask_jetstream
from tests.support.nats_cluster import NODES, NatsCluster

from bench.figures import per_event_us, print_table
from bench.processes import CpuMeter, rss_mb
from mnc.commands.embedded.servers import NatsServerProcess, start_nats_server

_STREAM = "bench"
_LANES = 4
_PAYLOAD = b"x" * 500
_ACK_TIMEOUT_S = 30.0


class _Starter:
    """Starts servers for `NatsCluster`, each in a folder of its own."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.servers: list[NatsServerProcess] = []

    def __call__(
        self,
        data_dir: Path | None = None,
        *,
        port: int = 0,
        jetstream: bool = True,
        extra_config: str = "",
        version: str | None = None,
    ) -> NatsServerProcess:
        """Start a server. `version` is ignored; only tests need it."""
        del version
        server = start_nats_server(
            data_dir or self._folder / f"nats-{len(self.servers)}",
            port=port,
            jetstream=jetstream,
            extra_config=extra_config,
        )
        self.servers.append(server)
        return server


@click.command()
@click.option("--messages", default=60_000, show_default=True, help="Messages of each kind.")
@click.option("--batch", default=1000, show_default=True, help="Messages in a batch, 1000 at most.")
def main(*, messages: int, batch: int) -> None:
    """Print what storing costs the broker."""
    rows: list[Sequence[str]] = []

    for replicas in (1, len(NODES)):
        click.echo(f"{replicas} replica(s) ...", err=True)
        with _running(replicas) as (url, servers):
            _create_stream(url, replicas)
            meter = CpuMeter({"": [server.pid for server in servers]})
            began_at = time.monotonic()
            asyncio.run(_publish_all(url, messages, batch))
            took_s = time.monotonic() - began_at
            cost = per_event_us(meter.spent_s()[""], messages)
            most_mb = max(rss_mb(server.pid) for server in servers)
            rows.append(
                (str(replicas), f"{messages / took_s:,.0f}", f"{cost:.1f}", f"{most_mb:.0f}")
            )
    print_table(
        f"{messages:,} messages of {len(_PAYLOAD)} bytes in batches of {batch:,}",
        ("replicas", "messages /s", "CPU us of all servers", "most RSS MB"),
        rows,
    )


@contextmanager
def _running(replicas: int) -> Iterator[tuple[str, Sequence[NatsServerProcess]]]:
    """Start the servers of a stream, and return their URL and them."""
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="mnc-bench-")))
        start = _Starter(folder)
        try:
            url = start().url if replicas == 1 else NatsCluster(start).url
            yield url, start.servers
        finally:
            for server in start.servers:
                server.kill()


def _create_stream(url: str, replicas: int) -> None:
    answer = ask_jetstream(
        url,
        f"STREAM.CREATE.{_STREAM}",
        {
            "name": _STREAM,
            "subjects": [f"{_STREAM}.>"],
            "discard": "new",
            "num_replicas": replicas,
            "allow_atomic": True,
        },
    )
    if "error" in answer:
        raise RuntimeError(f"JetStream refuses the stream: {answer['error']}")


async def _publish_all(url: str, messages: int, batch: int) -> None:
    async def run_lane(lane: int) -> None:
        client = await nats.connect(url.split(","))
        for first in range(0, messages // _LANES, batch):
            numbers = range(first, min(first + batch, messages // _LANES))
            await _publish_batch(client, lane, numbers)
        await client.close()

    await asyncio.gather(*(run_lane(lane) for lane in range(_LANES)))


async def _publish_batch(client: Client, lane: int, numbers: Sequence[int]) -> None:
    batch_id = uuid4().hex
    for place, number in enumerate(numbers, 1):
        subject = f"{_STREAM}.{lane}.{number}"
        headers = {
            "Nats-Msg-Id": f"{lane}-{number}",
            "Nats-Batch-Id": batch_id,
            "Nats-Batch-Sequence": str(place),
        }
        if place < len(numbers):
            await client.publish(subject, _PAYLOAD, headers=headers)
            continue
        headers["Nats-Batch-Commit"] = "1"
        answer = await client.request(subject, _PAYLOAD, timeout=_ACK_TIMEOUT_S, headers=headers)
        if b'"error"' in answer.data:
            raise RuntimeError(f"JetStream refuses a batch: {answer.data.decode()}")


if __name__ == "__main__":
    main()
