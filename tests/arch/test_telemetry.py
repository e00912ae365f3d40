"""Telemetry reads state, and nothing reads telemetry to make a decision.

An import rule can't show that for the supervisor and the lanes, which report to telemetry and so
have to import it.
"""

import ast
from pathlib import Path

_SOURCE = Path(__file__).parents[2] / "src" / "mnc"

_RECEIVERS = {"observer", "telemetry", "_telemetry", "telemetries"}

_HANDLES = {"open", "tracer", "tracing", "metrics"}
"""The attributes that only lead to another part of telemetry."""

_SHOWN = {"current", "problems", "released"}
"""What `/status` and the other instances display."""


def _reads(source):
    """Return the uses of telemetry that are anything but a call whose result is discarded."""
    nodes = list(ast.walk(ast.parse(source)))
    statements = [it.value for it in nodes if isinstance(it, ast.Expr)]
    reports = {it.func for it in statements if isinstance(it, ast.Call)}
    return [
        ast.unparse(it)
        for it in nodes
        if isinstance(it, ast.Attribute)
        and getattr(it.value, "attr", getattr(it.value, "id", None)) in _RECEIVERS
        and it not in reports
        and it.attr not in _HANDLES | _SHOWN
    ]


def test_the_service_reports_to_telemetry_but_bases_no_decision_on_it():
    """A change to a metric or a log event must not be able to change what is published."""
    paths = [it for it in _SOURCE.rglob("*.py") if "telemetry" not in it.relative_to(_SOURCE).parts]
    assert {path.name: reads for path in paths if (reads := _reads(path.read_text()))} == {}


def test_the_static_check_detects_code_that_branches_on_telemetry():
    """The check that forbids reading telemetry would pass silently if it matched nothing."""
    source = "if owned.telemetry.is_paused: route.observer.detached()"
    assert _reads(source) == ["owned.telemetry.is_paused"]
