"""Measure nats-server's reads and CPU on a small and on a large stream with cold caches.

    python -m bench.aged [--small-mb 200] [--large-mb 2000] [--idle-s 60]

mnc fills each stream: an event of each quiet collection, then 70,000 small documents of a busy one,
and then documents of 100 KB up to the size. The stream has a maximum age. Then the busy collection
gets a worker with eight partitions, a stopped consumer and a lagging one, which stay for all counts
(`tests.support.bystanders`). When nats-server starts, it counts their backlogs, which warms the
caches of the blocks before their positions. These positions are among the small documents, so the
large documents, by which the two streams differ, stay cold.

Each count begins after a restart of nats-server, which empties its caches, and ends a few seconds
after the action. So it includes the reconnect of a running mnc, and work that mnc defers.
nats-server reads whole blocks of 8 MB, and the last block may have any size up to that. So the
ratio treats a count below two blocks as two blocks. The exit code is 1 if a ratio is above 2.
The CPU depends on the machine's load, so it is only reported.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import cycle, islice
from typing import Final, NamedTuple
from zlib import crc32

import click
from tests.support.aged import BLOCK_BYTES, SUBJECTS, Reads, create_quickly_aging_stream
from tests.support.bystanders import PARTITIONED, PARTITIONS
from tests.support.checklist import CHECKLIST
from tests.support.cluster import Cluster
from tests.support.deployment import Deployment
from tests.support.jetstream import ask_jetstream, last_of_subject
from tests.support.waiting import wait_until

from bench.figures import print_table
from bench.processes import cpu_s
from bench.servers import Servers, fresh_servers

_BUSY: Final = "orders"
_QUIET: Final = ("countries", "currencies", "languages", "plans", "regions")
"""Enough for each of three instances to own a quiet collection."""

_LARGE_BYTES: Final = 100_000
_INSERT_BYTES: Final = 10_000_000
_SMALL_AT_ONCE: Final = 10_000
_SETTLE_S: Final = 5.0
_NOTICED_S: Final = 10.0
"""How long an instance takes to notice what others have published, and so to renew its markers."""
_TIMEOUT_S: Final = 300.0

_FLOOR_BYTES: Final = 2 * BLOCK_BYTES
_MAX_RATIO: Final = 2.0


class _Cost(NamedTuple):
    """What an action cost nats-server."""

    read_bytes: int
    cpu_s: float


@click.command()
@click.option("--small-mb", default=200, show_default=True, help="The size of the small stream.")
@click.option("--large-mb", default=2000, show_default=True, help="The size of the large stream.")
@click.option("--idle-s", default=60, show_default=True, help="How long to count while idle.")
def main(*, small_mb: int, large_mb: int, idle_s: int) -> None:
    """Print what events, a restart, a failover and an idle minute cost nats-server."""
    small, large = (_measure(size_mb * 10**6, idle_s) for size_mb in (small_mb, large_mb))
    ratios = {name: ratio(small[name].read_bytes, large[name].read_bytes) for name in small}
    sizes = (f"stream of {small_mb:,} MB", f"stream of {large_mb:,} MB")
    print_table(
        f"Megabytes that nats-server read; in the ratio, at least {_FLOOR_BYTES / 1e6:.1f} each",
        ("", *sizes, "ratio"),
        [
            (name, *(f"{it[name].read_bytes / 1e6:.1f}" for it in (small, large)), f"{value:.1f}")
            for name, value in ratios.items()
        ],
    )
    print_table(
        "CPU seconds of nats-server",
        ("", *sizes),
        [(name, *(f"{it[name].cpu_s:.2f}" for it in (small, large))) for name in small],
    )
    if growing := [name for name, value in ratios.items() if value > _MAX_RATIO]:
        sys.exit(f"the ratio is above {_MAX_RATIO:g} for: {', '.join(growing)}")


def ratio(small_bytes: int, large_bytes: int) -> float:
    """Return by which factor a cost has grown, ignoring differences below two blocks."""
    return max(large_bytes, _FLOOR_BYTES) / max(small_bytes, _FLOOR_BYTES)


def _measure(size_bytes: int, idle_s: int) -> Mapping[str, _Cost]:
    """Return the cost of each action. The actions that may replace markers come last."""
    found = {}
    with _new_stream() as stream:
        connector = stream.deployment.start_ready()
        stream.fill(size_bytes)
        found[f"{idle_s} idle seconds"] = stream.count(lambda: connector.run_for(idle_s))
        connector.terminate()
        found["restart of mnc"] = stream.count(
            lambda: stream.deployment.start().wait_ready(timeout_s=_TIMEOUT_S)
        )
        found["event of a quiet collection"] = stream.count(lambda: stream.insert(_QUIET[0]))
        found["10 MB of events"] = stream.count(stream.insert_burst)
    # A new group would replace all markers, so the instances have to fill a stream themselves.
    with _new_stream() as stream:
        cluster = Cluster(stream.deployment, folder=stream.servers.folder)
        cluster.wait_whole()
        cluster.wait_working()
        stream.fill(size_bytes)

        def fail_over() -> None:
            cluster.wait_working(timeout_s=_TIMEOUT_S)
            cluster.kill(cluster.owners()[_QUIET[0]])
            cluster.wait_working(timeout_s=_TIMEOUT_S)
            stream.insert(_QUIET[0])

        found["failover"] = stream.count(fail_over)
    return found


class _Stream:
    """A stream on fresh servers."""

    def __init__(self, servers: Servers, deployment: Deployment, cleanup: ExitStack) -> None:
        self.servers = servers
        self.deployment = deployment
        self._cleanup = cleanup
        self._inserted = 0

    def fill(self, size_bytes: int) -> None:
        """Let the running connectors fill the stream up to about this size; add the bystanders."""
        click.echo(f"filling a stream of {size_bytes / 1e6:,.0f} MB ...", err=True)
        for collection in _QUIET:
            self.insert(collection)
        for _ in range(SUBJECTS // _SMALL_AT_ONCE):
            self.insert(_BUSY, count=_SMALL_AT_ONCE)
        while (missing_bytes := size_bytes - self._size_bytes()) > _LARGE_BYTES:
            count = min(missing_bytes, _INSERT_BYTES) // _LARGE_BYTES
            self.insert(_BUSY, count=count, size_bytes=_LARGE_BYTES)
        time.sleep(_NOTICED_S + _SETTLE_S)
        self._cleanup.enter_context(self.servers.bystanders(_BUSY, stream=self.deployment.stream))

    def insert_burst(self) -> None:
        """Write more than a block in many batches, so that mnc has markers to remove."""
        for collection in islice(cycle(_QUIET), _INSERT_BYTES // _LARGE_BYTES):
            self.insert(collection, size_bytes=_LARGE_BYTES)

    def insert(self, collection: str, *, count: int = 1, size_bytes: int = 10) -> None:
        """Insert documents, and wait until the stream has the last one."""
        ids = range(self._inserted, self._inserted + count)
        self._inserted += count
        text = "x" * size_bytes
        self.deployment.db[collection].insert_many({"_id": it, "text": text} for it in ids)
        url, stream = self.deployment.nats_url, self.deployment.stream
        partition = crc32(str(ids[-1]).encode()) % PARTITIONS  # a wildcard would cause reads
        subject = f"{stream}.{collection}.{partition}.insert.{ids[-1]}"

        def is_stored() -> bool:
            try:
                return last_of_subject(url, stream, subject) is not None
            except TimeoutError:  # nats-server doesn't answer while it reads the stream
                return False

        wait_until(is_stored, timeout_s=_TIMEOUT_S, what=f"the events of {collection}")

    def count(self, action: Callable[[], object]) -> _Cost:
        """Restart nats-server, and return what `action` costs it."""
        self.servers.nats_server.stop(_TIMEOUT_S)
        self.servers.restart_nats_server()
        pid = self.servers.nats_server.pid
        reads, before_s = Reads(pid), cpu_s(pid)
        action()
        time.sleep(_SETTLE_S)
        return _Cost(reads.bytes, cpu_s(pid) - before_s)

    def _size_bytes(self) -> int:
        info = ask_jetstream(self.deployment.nats_url, f"STREAM.INFO.{self.deployment.stream}")
        return int(info["state"]["bytes"])


@contextmanager
def _new_stream() -> Iterator[_Stream]:
    with fresh_servers() as servers, ExitStack() as cleanup:
        deployment = Deployment(
            mongo_uri=servers.mongod.uri,
            nats_url=servers.nats_server.url,
            collections=(_BUSY, *_QUIET),
            settings=CHECKLIST._replace(max_bytes=0).settings | {"NATS_SUBJECT": PARTITIONED},
            folder=servers.folder,
        )
        create_quickly_aging_stream(deployment)
        cleanup.callback(deployment.client.close)
        cleanup.callback(deployment.kill)
        yield _Stream(servers, deployment, cleanup)


if __name__ == "__main__":
    main()
