"""Take two replicas of a Python worker through a bad day, 15 ms from three NATS servers.

    python -m bench.bad_day [--client COMMIT] [--max-wait 60]

A writer keeps a constant backlog ahead of the worker. After a calm phase come four disturbances: a
hot document, an outage of the handler's destination, a rolling deploy, and a rolling restart of
NATS. Each phase lasts until the worker is back to full speed, which is five seconds with 80% of the
calm throughput. The time back to full speed runs from the end of the disturbance to the start of
those five seconds. Finally the worker drains the backlog, and every change is accounted for.
"""

from __future__ import annotations

import math
import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import click
from pymongo import ReplaceOne
from pymongo.collection import Collection
from tests.support.jetstream import count_events
from tests.support.nats_cluster import NODES
from tests.support.waiting import wait_until

from bench.distance import distant_port
from bench.figures import print_table
from bench.python_client import client_option, find_client
from bench.servers import STREAM, replicated_servers
from bench.worker_history import Call, History, Write
from bench.worker_replica import (
    BATCH_SIZE,
    CONCURRENCY,
    HANDLER_S,
    MAX_ATTEMPTS,
    Deployment,
    Replica,
)

_COLLECTION = "orders"
_ROUND_TRIP_S = 0.015
_REPLICAS = 2
_DOCUMENTS = 10_000
"""Few enough that a window often has several changes of a document, whose order can break."""
_BACKLOG = 15_000
"""Lasts about 20 s, which covers the pauses of the connector while NATS restarts."""
_MAX_REFILL = 1_000
"""Bounds one write, so that a slow mongod doesn't delay the collection of calls."""
_WARM_UP = 2_000
_HOT_CHANGES = range(10_000, 16_000, 5)
"""The numbers of the changes that go to the hot document. The calm phase precedes them."""
_HOT_DOCUMENT = -1
_OUTAGE_S = 8
_ROLLING_STEP_S = 3
"""The time between two steps of a rolling deploy or restart."""
_FULL_SPEED_SHARE, _FULL_SPEED_FOR_S = 0.8, 5
_MAX_WAIT_S = 60
_STALL_S = 100
"""A worker without progress for this long is stuck. Exceeds the longest backoff and an ack wait."""
_POLL_S, _PROGRESS_S = 0.25, 10


class _Phase(NamedTuple):
    name: str
    start: float
    disturbed_until: float
    end: float
    recovery_s: float | None
    """The time back to full speed: infinite if the wait was in vain, None for the calm phase."""


@click.command()
@client_option
@click.option(
    "--max-wait",
    "max_wait_s",
    type=click.IntRange(min=1),
    default=_MAX_WAIT_S,
    show_default=True,
    help="How many seconds to wait for full speed after each disturbance.",
)
def main(*, commit: str | None, max_wait_s: int) -> None:
    """Print each phase's figures, and exit with 1 if a change is missed or out of order."""
    sys.exit(not run_bad_day(find_client(commit), max_wait_s=max_wait_s))


def run_bad_day(client: Path, *, max_wait_s: int = _MAX_WAIT_S) -> bool:
    """Print the figures, and return whether every change arrived, in its document's order."""
    _show_progress("starting the servers, and writing the backlog")
    with ExitStack() as cleanup:
        day = _Day(client, cleanup)
        phases = day.run_phases(max_wait_s)
        missed = day.drain()
        history = day.history()
    _print_phases(phases, history, max_wait_s)
    violations = history.order_violations()
    print(f"bad day: {len(missed):,} missed changes, {len(violations):,} out of order (target: 0)")
    for document, version in missed[:5]:
        print(f"  document {document}: version {version} was neither handled nor given up")
    for violation in violations[:5]:
        print(f"  {violation}")
    return not missed and not violations


class _Writer:
    """Writes the same sequence of changes in every run."""

    def __init__(self, collection: Collection[dict[str, Any]]) -> None:
        self.written: list[Write] = []
        self._collection = collection
        self._versions = Counter[int]()
        self._random = random.Random(0)  # noqa: S311 - seeded, not secret

    def write_up_to(self, total: int) -> None:
        requests = []
        for number in range(len(self.written), total):
            key = _HOT_DOCUMENT if number in _HOT_CHANGES else self._random.randrange(_DOCUMENTS)
            self._versions[key] += 1
            self.written.append(Write(key, self._versions[key]))
            # The event of an update would have the version at the time of the lookup.
            requests.append(ReplaceOne({"_id": key}, {"version": self._versions[key]}, upsert=True))
        if requests:
            self._collection.bulk_write(requests)


class _Day:
    """The servers, the replicas and the disturbances.

    Disturbances block, so a thread collects the replicas' calls and refills the backlog.
    """

    def __init__(self, client: Path, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._servers = servers = cleanup.enter_context(replicated_servers(round_trip_s=0))
        self._writer = _Writer(servers.database.create_collection(_COLLECTION))
        self._publish_backlog()
        # The nodes don't advertise each other, so replicas also reconnect through these proxies.
        proxies = (
            distant_port(servers.cluster.server(name).port, round_trip_s=_ROUND_TRIP_S)
            for name in NODES
        )
        urls = [f"nats://127.0.0.1:{cleanup.enter_context(proxy)}" for proxy in proxies]
        self._deployment = Deployment(
            client, urls, STREAM, _COLLECTION, servers.folder / "outage", servers.folder / "drain"
        )
        self._replicas: list[Replica] = []
        """Includes the stopped replicas. The running ones are last."""
        self._calls: list[Call] = []
        self._settled: set[Write] = set()
        """The changes that were handled or given up."""
        self._progress_at = self._shown_at = time.monotonic()
        self._is_over = threading.Event()
        self._feeding = cleanup.enter_context(ThreadPoolExecutor(1)).submit(self._feed)
        cleanup.callback(self._is_over.set)

    def history(self) -> History:
        return History(self._calls.copy())

    def run_phases(self, max_wait_s: int) -> list[_Phase]:
        for _ in range(_REPLICAS):
            self._start_replica()
        self._wait(lambda: len(self._settled) >= _WARM_UP)
        _show_progress("calm")
        start = time.monotonic()
        self._wait(lambda: len(self._settled) >= _HOT_CHANGES.start)
        end = time.monotonic()
        phases = [_Phase("calm", start, end, end, None)]
        full_speed = self.history().per_second(start, end) * _FULL_SPEED_SHARE
        for name, disturb in (
            ("hot document", self._pass_hot_document),
            (f"outage of {_OUTAGE_S} s", self._interrupt_destination),
            ("rolling deploy", self._deploy),
            ("rolling restart of NATS", self._restart_nats),
        ):
            _show_progress(name)
            disturb()
            disturbed_until = time.monotonic()
            recovery_s = self._wait_for_speed(full_speed, max_wait_s)
            start, end = end, time.monotonic()
            phases.append(_Phase(name, start, disturbed_until, end, recovery_s))
        return phases

    def drain(self) -> list[Write]:
        """Let the worker finish the backlog, stop it, and return the changes that it missed."""
        _show_progress("draining the backlog")
        self._deployment.drain_file.touch()
        self._wait(lambda: len(self._settled) >= len(self._writer.written))
        # A redelivery in progress leaves documents at old versions, so let it finish.
        self._wait(lambda: not self.history().calls("handled", time.monotonic() - 2, math.inf))
        for replica in self._replicas[-_REPLICAS:]:
            replica.stop()
        self._is_over.set()
        self._feeding.result()
        self._collect_calls()
        return [write for write in self._writer.written if write not in self._settled]

    def _pass_hot_document(self) -> None:
        """Wait for the hot document's last change, which may fall far behind other documents."""
        for version in range(1, len(_HOT_CHANGES) + 1):
            deadline = time.monotonic() + _STALL_S
            while Write(_HOT_DOCUMENT, version) not in self._settled:
                if time.monotonic() > deadline:
                    return
                self._supervise(_POLL_S)

    def _interrupt_destination(self) -> None:
        self._deployment.outage_file.touch()
        time.sleep(_OUTAGE_S)
        self._deployment.outage_file.unlink()

    def _deploy(self) -> None:
        for old in self._replicas[-_REPLICAS:]:
            self._start_replica()
            time.sleep(_ROLLING_STEP_S)
            old.stop()

    def _restart_nats(self) -> None:
        cluster = self._servers.cluster
        for name in NODES:
            if name != NODES[0]:
                time.sleep(_ROLLING_STEP_S)
            cluster.stop(name)
            cluster.come_back(name)
            cluster.wait_replicated(STREAM)

    def _publish_backlog(self) -> None:
        servers, url = self._servers, self._servers.cluster.url
        servers.create_replicated_stream(STREAM)
        servers.start([_COLLECTION], MONGO_URI=servers.uri, NATS_SERVER_URL=url).wait_ready()
        self._writer.write_up_to(_BACKLOG)
        wait_until(lambda: count_events(url, STREAM) >= _BACKLOG, timeout_s=120, what="the backlog")

    def _start_replica(self) -> None:
        replica = Replica(self._deployment, self._servers.folder)
        self._cleanup.callback(replica.kill)
        self._replicas.append(replica)
        self._wait(replica.has_connected)

    def _feed(self) -> None:
        while not self._is_over.wait(_POLL_S):
            self._collect_calls()
            if not self._deployment.drain_file.exists():
                limit = len(self._writer.written) + _MAX_REFILL
                self._writer.write_up_to(min(len(self._settled) + _BACKLOG, limit))

    def _collect_calls(self) -> None:
        calls = [call for replica in self._replicas for call in replica.new_calls()]
        self._calls += calls
        writes = {write for call in calls if call.outcome != "failed" for write in call.writes}
        if writes - self._settled:
            self._progress_at = time.monotonic()
        self._settled |= writes

    def _wait_for_speed(self, per_second: float, max_wait_s: int) -> float:
        """Return how long the worker took to reach a throughput; infinite after `max_wait_s`."""
        start = now = time.monotonic()
        deadline = start + max_wait_s + _FULL_SPEED_FOR_S
        while now < deadline:
            self._supervise(1)
            now = min(time.monotonic(), deadline)
            took_s = self.history().time_to_reach_s(
                per_second, for_s=_FULL_SPEED_FOR_S, start=start, end=now
            )
            if took_s is not None:
                return took_s
        return math.inf

    def _wait(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition, unless the worker is stuck, which shows as missed changes."""
        while not condition() and time.monotonic() < self._progress_at + _STALL_S:
            self._supervise(_POLL_S)

    def _supervise(self, seconds: float) -> None:
        """Sleep, raise the failure of a replica or of the thread, and show the progress."""
        time.sleep(seconds)
        for replica in self._replicas:
            replica.check()
        if self._feeding.done():
            self._feeding.result()
        if time.monotonic() > self._shown_at + _PROGRESS_S:
            self._shown_at = time.monotonic()
            _show_progress(f"  {len(self._settled):,} changes so far")


def _show_progress(text: str) -> None:
    print(f"bad day: {text}", file=sys.stderr, flush=True)


def _print_phases(phases: Sequence[_Phase], history: History, max_wait_s: int) -> None:
    rows, notes = [], []
    for name, start, disturbed_until, end, recovery_s in phases:
        recovery = "" if recovery_s is None else f"{recovery_s:.1f} s"
        if recovery_s == math.inf:
            recovery = f"more than {max_wait_s} s"
            notes.append(f"{name}: the worker hadn't recovered, which affects any later phase")
        if not all(call.has_backlog for call in history.calls("handled", start, end)):
            notes.append(f"{name}: the backlog ran out, so the worker may have waited for mnc")
        rows.append(
            (
                name,
                f"{disturbed_until - start:.0f} s",
                f"{history.per_second(start, disturbed_until):,.0f}",
                f"{history.longest_pause_s(start, end):.1f} s",
                f"{len(history.calls('failed', start, end)):,}",
                f"{len({it.writes[0] for it in history.calls('given up', start, end)}):,}",
                recovery,
            )
        )
    title = (
        f"a bad day with batches of {BATCH_SIZE}, concurrency {CONCURRENCY}, "
        f"{MAX_ATTEMPTS} attempts and a handler of {HANDLER_S * 1000:g} ms"
    )
    during = ("lasted", "changes a second")
    until_recovery = ("longest pause", "failed calls", "given up", "back to full speed")
    print_table(title, ("phase", *during, *until_recovery), rows)
    for note in notes:
        print(note)


if __name__ == "__main__":
    main()
