"""Measure latency and cores while an application updates single documents, without a backlog.

    python -m bench.steady [--rate 10 --rate 100] [--against COMMIT] [--rounds 3]

This is how a connector spends most of its life. The updates are evenly spaced, and go to 30
collections in turn, so nearly every event is a batch of its own. Latency counts from when an update
was due until a consumer has its event; see `bench.open_loop`. The first collection also has the
consumers of `tests.support.bystanders`.
"""

from __future__ import annotations

import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
from pymongo import MongoClient

from bench.child_processes import Child, Ready, begin_together
from bench.documents import order
from bench.figures import per_event_us, percentile, print_medians
from bench.open_loop import Load, call_on_time, consume
from bench.release_build import CURRENT, build_versions
from bench.servers import STREAM, fresh_servers

_COLUMNS = {
    "p50 ms": "{:.1f}",
    "p99 ms": "{:.1f}",
    "CPU µs": "{:,.0f}",
    "cores: connector": "{:.3f}",
    "mongod": "{:.3f}",
    "nats-server": "{:.3f}",
    "writer late, p99 ms": "{:.1f}",
}

_COLLECTIONS = [f"orders{number}" for number in range(30)]

_WARM_UP_S = 3.0
"""Even at ten updates a second, each lane has taken its fence by then."""


@click.command()
@click.option(
    "--rate",
    "rates",
    type=click.IntRange(min=1),
    multiple=True,
    default=(10, 100),
    show_default=True,
    help="Updates a second. Can be repeated.",
)
@click.option("--seconds", default=15.0, type=click.FloatRange(min=1), show_default=True)
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
@click.option("--against", help="Also measure this commit.")
def main(*, rates: Sequence[int], seconds: float, rounds: int, against: str | None) -> None:
    """Print the latency and the cores at each rate."""
    with tempfile.TemporaryDirectory(prefix="mnc-bench-") as folder:
        versions = build_versions(against, Path(folder)) if against else {CURRENT: {}}
        print_steady_state(versions, rates=rates, seconds=seconds, rounds=rounds)


def print_steady_state(
    versions: Mapping[str, Mapping[str, str]],
    *,
    rates: Sequence[int],
    seconds: float,
    rounds: int,
) -> None:
    """Measure the versions in turn, and print the medians of their rounds."""
    measured = defaultdict[str, list[Sequence[float]]](list)
    for rate in rates:
        click.echo(f"{rate:,} single updates a second ...", err=True)
        load = Load(per_s=rate, seconds=seconds, warm_up_s=_WARM_UP_S, call_size=1)
        for name in [*versions] * rounds:
            figures = _measure(versions[name], load)
            measured[f"{rate:,}/s: {name}"].append(figures)
    print_medians(f"Single updates of {len(_COLLECTIONS)} collections", _COLUMNS, measured)


def _measure(environment: Mapping[str, str], load: Load) -> Sequence[float]:
    with fresh_servers() as servers, ExitStack() as cleanup:
        step = len(_COLLECTIONS)
        for first, name in enumerate(_COLLECTIONS):
            servers.database[name].insert_many(map(order, range(first, load.calls + step, step)))
        servers.client.admin.command("fsync")  # now, rather than during the measurement
        servers.environment = environment
        connector = servers.start(_COLLECTIONS)
        connector.wait_ready()
        cleanup.enter_context(servers.bystanders(_COLLECTIONS[0]))
        consumer = Child(consume, servers.nats_server.url, f"{STREAM}.>", load)
        writer = Child(_update, servers.uri, load)
        start_at = begin_together([consumer, writer])
        time.sleep(start_at + load.warm_up_s - time.monotonic())
        meter = servers.cpu_meter(connector)
        late_s, seen = writer.result(), consumer.result()
        spent_s = meter.spent_s()
    latencies_s = load.latencies_s(seen, start_at)
    return (
        *(percentile(latencies_s, share) * 1000 for share in (0.5, 0.99)),
        per_event_us(spent_s["connector"], len(latencies_s)),
        *(each_s / load.seconds for each_s in spent_s.values()),
        percentile(late_s, 0.99) * 1000,
    )


def _update(ready: Ready, uri: str, load: Load) -> Sequence[float]:
    with MongoClient[dict[str, Any]](uri) as client:
        collections = [client.get_default_database()[name] for name in _COLLECTIONS]
        keys = [{"_id": order(number)["_id"]} for number in range(load.calls)]

        def update(call: int) -> None:
            collections[call % len(collections)].update_one(keys[call], {"$inc": {"revision": 1}})

        client.admin.command("ping")
        return call_on_time(ready, load, update)


if __name__ == "__main__":
    main()
