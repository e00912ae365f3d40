"""The soak test repeats faults many times, and reports one line for each fault."""

import os
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import pytest

SOAK = (pytest.mark.soak, pytest.mark.timeout(3600))
"""Restricts a parameter set to `.scripts/soak`, and gives it an hour."""


def seeds(count, *, soak):
    """Return seeds for a parameter: the first `count`, and up to `soak` for `.scripts/soak`."""
    more = range(count, soak) if "MNC_SOAK" in os.environ else ()  # collecting them takes seconds
    return [*range(count), *(pytest.param(seed, marks=SOAK) for seed in more)]


_PROPERTY = "soak"
_MEASUREMENT = "soak measurement"
_ROUNDS = "rounds"
"""The parameter with a test's rounds: their number, or a list with one item per round."""

_FIGURES = ("Rounds", "Events", "Lost", "Duplicated", "Misordered")
_HEAD = (
    f"| Fault | {' | '.join(_FIGURES)} | Seconds | Outcome |",
    f"| --- |{' ---: |' * (len(_FIGURES) + 1)} --- |",
)
_ABOUT = """# The soak

The figures of the last `.scripts/soak`, on {date}.
Each fault came as often as "rounds" says, at random moments of a seeded writer's changes.
The oracle read the change stream a second time, and compared the two event by event.

"""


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
        line = f"| {' | '.join([_shown(name), *cells, str(self._seconds[name]), outcome])} |"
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
