"""Measure what many quiet collections cost at the start and at rest.

    python -m bench.startup [--collections 100 --collections 1000 ...] [--instances 1 ...]
                            [--databases 1000] [--rounds 3]

The instances start twice: first with new collections, then with known ones. The times count from
the last `service.started` in the logs until the first and the last collection are captured. In a
cluster they include the election.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from itertools import product

import click
from tests.support.connector import ConnectorProcess
from tests.support.servers import FEW_OPEN_FILES
from tests.support.waiting import wait_until

from bench.figures import print_medians
from bench.processes import CpuMeter, cpu_s, rss_mb
from bench.servers import Servers, fresh_servers

_START_S = 600.0
_LOOK_S = 1.0
"""Reading the long logs more often would disturb the measurement."""

_CREATED_AT_ONCE = 2000
"""Collections between two flushes, which keep mongod below its limit of open files."""

_SETTLE_S = 15.0
"""Each lane saves its checkpoint within about ten seconds of its start."""

_COLUMNS = {
    **{
        f"{start}: {it} s": "{:.1f}" for start in ("new", "known") for it in ("first", "all", "CPU")
    },
    "longest stall s": "{:.3f}",
    "rest CPU %": "{:.1f}",
    "mongod %": "{:.1f}",
    "RSS MB": "{:.0f}",
}


@click.command()
@click.option(
    "--collections",
    "counts",
    type=click.IntRange(min=1),
    multiple=True,
    default=(100, 1000, 5000),
    show_default=True,
    help="The number of collections. Can be repeated.",
)
@click.option(
    "--instances",
    "sizes",
    type=click.IntRange(1, 9),
    multiple=True,
    default=(1, 3),
    show_default=True,
    help="The number of instances. Can be repeated.",
)
@click.option(
    "--databases",
    type=click.IntRange(min=0),
    default=0,
    show_default=True,
    help="Spread the collections over this many databases, which a glob matches; 0 names them.",
)
@click.option("--rest", "rest_s", default=60.0, show_default=True, help="Seconds at rest.")
@click.option("--rounds", default=3, type=click.IntRange(min=1), show_default=True)
def main(
    *, counts: Sequence[int], sizes: Sequence[int], databases: int, rest_s: float, rounds: int
) -> None:
    """Print the cost of many collections for an instance and for a cluster."""
    measured = defaultdict[str, list[Sequence[float]]](list)
    for size, count in [*product(sizes, counts)] * rounds:
        name = f"{size} instance(s), {count} collections"
        click.echo(f"{name} ...", err=True)
        measured[name].append(_measure(size, count, databases, rest_s))
    print_medians("New collections, the same again, and what they cost then", _COLUMNS, measured)


def _measure(size: int, count: int, databases: int, rest_s: float) -> Sequence[float]:
    """Return the figures for `_COLUMNS`."""
    with fresh_servers(mongod_args=FEW_OPEN_FILES) as servers:
        _create(servers, count, databases)
        entries = ["tenant_*.*"] if databases else [f"c{index}" for index in range(count)]
        first, when_new = _start(servers, entries, size, count)
        for instance in first:
            instance.terminate()
        again, when_known = _start(servers, entries, size, count)
        return *when_new, *when_known, *_run(servers, again, rest_s)


def _create(servers: Servers, count: int, databases: int) -> None:
    """Create `count` collections, in the watched database or spread over `databases`."""

    def create(index: int) -> None:
        name = f"tenant_{index % databases}" if databases else servers.database.name
        servers.client[name].create_collection(f"c{index // (databases or 1)}")

    with ThreadPoolExecutor(8) as threads:
        for first in range(0, count, _CREATED_AT_ONCE):
            list(threads.map(create, range(first, min(first + _CREATED_AT_ONCE, count))))
            servers.client.admin.command("fsync")


def _start(
    servers: Servers, entries: Sequence[str], size: int, count: int
) -> tuple[Sequence[ConnectorProcess], Sequence[float]]:
    """Start instances, wait until they capture everything, and return them with their times."""
    instances = servers.start_instances(entries, size)

    def captured() -> dict[str, datetime]:
        """Return when each collection was first captured."""
        lines = [line for instance in instances for line in instance.log("capture.opened")]
        times = [(datetime.fromisoformat(line["timestamp"]), line["collection"]) for line in lines]
        return {name: at for at, name in sorted(times, reverse=True)}

    def are_all_captured() -> bool:
        time.sleep(_LOOK_S)
        return len(captured()) == count

    wait_until(are_all_captured, timeout_s=_START_S, what="each collection to be captured")
    spent_s = sum(cpu_s(instance.pid) for instance in instances)
    started = [instance.log("service.started")[0]["timestamp"] for instance in instances]
    began, opened = datetime.fromisoformat(max(started)), captured().values()
    times_s = ((at - began).total_seconds() for at in (min(opened), max(opened)))
    return instances, (*times_s, spent_s)


def _run(servers: Servers, instances: Sequence[ConnectorProcess], rest_s: float) -> Sequence[float]:
    """Return the longest stall and the cost at rest."""
    time.sleep(_SETTLE_S)
    stalls_s = [instance.get("/status").json()["loop"]["longest_s"] for instance in instances]
    meter = CpuMeter({"mnc": [it.pid for it in instances], "mongod": [servers.mongod.pid]})
    time.sleep(rest_s)
    return (
        max(stalls_s),
        *(100 * spent_s / rest_s for spent_s in meter.spent_s().values()),
        max(rss_mb(instance.pid) for instance in instances),
    )


if __name__ == "__main__":
    main()
