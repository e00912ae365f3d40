"""The soak test repeats faults many times, and reports one line for each fault.

A release doesn't wait for the soak test, so `soak` is only for further seeds, rounds and sizes of a
case that runs elsewhere. Any other case that is too slow for each change is `nightly`. A case with
both markers belongs to the soak test.
"""

import os
import threading
from collections import Counter
from collections.abc import Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.support.bystanders import LAGGING, WORKER, Bystanders

SOAK = (pytest.mark.soak, pytest.mark.timeout(3600))
"""Restricts a parameter set to `.scripts/soak`, and gives it an hour."""

NIGHTLY = (pytest.mark.nightly, pytest.mark.timeout(3600))
"""Restricts a parameter set to `.ci/nightly_tests`, and gives it an hour."""


def variants(*values):
    """Return parameters for the nightly run, because CI tests their rule with other values."""
    mark = pytest.mark.nightly
    return [pytest.param(*it if isinstance(it, tuple) else [it], marks=mark) for it in values]


def seeds(count, *, soak):
    """Return seeds for a parameter: the first `count`, and up to `soak` for `.scripts/soak`."""
    more = range(count, soak) if "MNC_SOAK" in os.environ else ()  # collecting them takes seconds
    return [*range(count), *(pytest.param(seed, marks=SOAK) for seed in more)]


_PROPERTY = "soak"
_MEASUREMENT = "soak measurement"
_NATS_CPU = "soak CPU of nats-server"
_ROUNDS = "rounds"
"""The parameter with a test's rounds: their number, or a list with one item per round."""

_FIGURES = ("Rounds", "Events", "Lost", "Duplicated", "Misordered")
_HEAD = (
    f"| Fault | {' | '.join(_FIGURES)} | Seconds | nats-server CPU s | Outcome |",
    f"| --- |{' ---: |' * (len(_FIGURES) + 2)} --- |",
)
_ABOUT = """# The soak

The figures of the last `.scripts/soak`, on {date}.
Each fault came as often as "rounds" says, at random moments of a seeded writer's changes.
The oracle read the change stream a second time, and compared the two event by event.
The CPU is the sum over a test's nats-servers, including those that were killed.

"""

_FAULTS = Path(__file__).parents[1] / "faults"
_SAMPLE_EVERY_S = 0.25


def wants_bystanders(item):
    """Return whether a test is a fault of the soak test."""
    return item.path.parent == _FAULTS and item.get_closest_marker("soak") is not None


@contextmanager
def beside_bystanders(item, deployment, folder):
    """Run bystanders on a deployment's first collection, and report what they have received."""
    stream = deployment.settings["NATS_STREAM_NAME"]
    collection = deployment.key(deployment.collections[0])
    with Bystanders(deployment.nats_url, stream, collection, folder=folder) as bystanders:
        yield
    worked, lagged = map(bystanders.received, (WORKER, LAGGING))
    note_measurement(item, f"worker got {worked:,}, lagging consumer {lagged:,}")


class NatsCpu:
    """Sums up the CPU of all nats-servers that this process runs during a `with` block.

    Faults kill servers at any time, so a thread takes samples. A killed server's last quarter of a
    second may be missing.
    """

    def __enter__(self):
        self._before = self._latest = _nats_ticks()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="CPU of nats-server")
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stopped.set()
        self._thread.join()

    @property
    def spent_s(self):
        return (self._latest.total() - self._before.total()) / os.sysconf("SC_CLK_TCK")

    def _run(self):
        while not self._stopped.is_set():
            self._stopped.wait(_SAMPLE_EVERY_S)
            self._latest = self._latest | _nats_ticks()


def _nats_ticks():
    """Return the clock ticks of CPU of each child that is a nats-server, by its process id."""
    ticks = Counter()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            pid, is_nats, rest = (process / "stat").read_bytes().partition(b" (nats-server) ")
        except OSError:  # it has just exited
            continue
        fields = rest.split()
        if is_nats and int(fields[1]) == os.getpid():
            ticks[pid] = int(fields[11]) + int(fields[12])
    return ticks


@pytest.fixture(autouse=True)
def soak_cpu(request):
    """Keep nats-server's CPU during a case of the soak test, for the report."""
    if not all(map(request.node.get_closest_marker, ("soak", "nats"))):
        yield
        return
    with NatsCpu() as cpu:
        yield
    request.node.user_properties.append((_NATS_CPU, f"{cpu.spent_s:.1f}"))


def note_figures(item, reports):
    """Keep what the oracle counted in a test, over all its deployments, for the soak's report."""
    spec = getattr(item, "callspec", None)
    rounds = 1 if spec is None else spec.params.get(_ROUNDS, 1)
    figures = (
        len(rounds) if isinstance(rounds, Sequence) else rounds,
        sum(report.expected for report in reports),
        sum(report.lost for report in reports),
        sum(report.duplicated + report.unexpected for report in reports),
        sum(report.misordered for report in reports),
    )
    item.user_properties.append((_PROPERTY, [f"{figure:,}" for figure in figures]))


def note_measurement(item, text):
    """Add a measurement, such as "failover 1.2 s", to a test's outcome in the soak's report."""
    item.user_properties.append((_MEASUREMENT, text))


class SoakReport:
    """A pytest plugin that prints one line per fault, and writes the lines to a file at the end."""

    def __init__(self, path):
        self._path = path
        self._lines = []
        self._seconds = Counter()
        self._failed = set()
        self._terminal = None

    def pytest_sessionstart(self, session):
        terminal = session.config.pluginmanager.get_plugin("terminalreporter")
        self._terminal = terminal

    def pytest_runtest_logreport(self, report):
        """Print a test's result once its last phase has ended."""
        name = report.nodeid
        self._seconds[name] += round(report.duration)
        if report.failed:
            self._failed.add(name)
        if report.when != "teardown":
            return
        properties = dict(report.user_properties)
        cells = properties.get(_PROPERTY, [""] * len(_FIGURES))
        outcome = "FAILED" if name in self._failed else "exact"
        measured = [text for key, text in report.user_properties if key == _MEASUREMENT]
        outcome = "; ".join([outcome, *measured])
        times = str(self._seconds[name]), properties.get(_NATS_CPU, "")
        line = f"| {' | '.join([_shown(name), *cells, *times, outcome])} |"
        self._lines.append(line)
        assert self._terminal is not None
        self._terminal.ensure_newline()
        self._terminal.write_line(line)

    def pytest_sessionfinish(self):
        about = _ABOUT.format(date=datetime.now(UTC).date())
        self._path.write_text(about + "\n".join((*_HEAD, *sorted(self._lines))) + "\n")


def _shown(nodeid):
    """Return a test's name without its folders, as in the manual."""
    path, _, name = nodeid.partition("::")
    return f"{Path(path).stem}: {name.removeprefix('test_').replace('|', '/')}"
