"""Generates the manual's lists of settings, commands, metrics, problems and permissions.

In a page, a generated part lies between `<!-- NAME: ... -->` and `<!-- end -->`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from pathlib import Path

from generate.commands import reference
from generate.permissions import default_permissions, other_permissions
from mnc.cluster.status import ClusterTelemetry
from mnc.config import SettingDescription, setting_descriptions
from mnc.problems import SEVERITIES, Kind, Readiness
from mnc.telemetry.metrics import Metrics

FOLDER = Path(__file__).parents[1] / "docs"


def _settings() -> Iterator[str]:
    for title, rows in groupby(setting_descriptions(), key=lambda row: row.group):
        yield from (f"### {title}", "", "| Setting | Default | Meaning | Allowed |")
        yield "| --- | --- | --- | --- |"
        yield from map(_setting, rows)
        yield ""


def _sections() -> Iterator[str]:
    *names, last = (f"`{row.field}`" for row in setting_descriptions() if row.is_for_sections)
    yield f"A section can set {', '.join(names)} and {last}."


def _setting(row: SettingDescription) -> str:
    default = "required" if row.default is None else f"`{row.default}`"
    if row.default == "unset":
        default = "unset"
    return (
        f"| `{row.name}` | {default} | {_with_code_spans(row.description)} | "
        f"{_with_code_spans(row.allowed)} |"
    )


def _with_code_spans(text: str) -> str:
    """Format the names of settings and `{placeholders}` as code."""
    names = "|".join(row.name for row in setting_descriptions())
    return re.sub(rf"(?<!`)(\b(?:{names})\b|(?:\{{\w+(?::\w+)*\}}\.?)+)", r"`\1`", text)


def _metrics() -> Iterator[str]:
    metrics = Metrics()
    ClusterTelemetry(metrics.registry)
    text = b"".join(metrics.exposition()).decode()
    yield from ("| Metric | Meaning |", "| --- | --- |")
    for name, help_text in re.findall(r"^# HELP (mnc_\w+) (.+)$", text, re.MULTILINE):
        if not name.endswith("_created"):
            yield f"| `{name}` | {_with_code_spans(help_text)} |"


def _problems() -> Iterator[str]:
    yield from ("| Code and runbook | Severity | Cause | Remedy |", "| --- | --- | --- | --- |")
    for kind in sorted(Kind, key=lambda it: (SEVERITIES.index(it.severity), it.code)):
        link = kind.runbook.removeprefix("docs/runbooks.md")
        severity = kind.severity + (", not ready" if kind.readiness is Readiness.UNREADY else "")
        cause, remedy = map(_with_code_spans, (kind.cause, kind.remedy))
        yield f"| [`{kind.code}`]({link}) | {severity} | {cause} | {remedy} |"


_PARTS: Mapping[str, Callable[[], Iterator[str]]] = {
    "settings": _settings,
    "sections": _sections,
    "metrics": _metrics,
    "problems": _problems,
    "permissions": default_permissions,
    "other_permissions": other_permissions,
    "commands": reference,
}


def rewritten(page: str) -> str:
    """Return the text of a page with its generated parts brought up to date."""

    def made(match: re.Match[str]) -> str:
        lines = "\n".join(_PARTS[match[2]]()).rstrip()
        return f"{match[1]}\n{lines}\n<!-- end -->"

    return re.sub(r"(<!-- (\w+): [^\n]*-->)\n.*?<!-- end -->", made, page, flags=re.DOTALL)


def files() -> Mapping[Path, str]:
    """Return the text of each page of the manual."""
    return {path: rewritten(path.read_text()) for path in sorted(FOLDER.glob("*.md"))}
