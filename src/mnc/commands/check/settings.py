"""Summarizes the settings, and warns about likely mistakes in them."""

import os
from collections.abc import Iterator
from typing import Final

from mnc.commands.check.finding import Check, Finding
from mnc.config import Settings, find_setting_warnings, settings_in_force
from mnc.config.idle_settings import idle_settings
from mnc.config.leaks import Leaks
from mnc.encode.compiled import missing_encoder
from mnc.support.formatting import format_bytes, format_databases, format_names

_SERIES_PER_COLLECTION: Final = 62
_SCRAPE_BYTES_PER_COLLECTION: Final = 5000
"""The size of a quiet collection with a short name in the full /metrics."""

_MANY_COLLECTIONS: Final = 1000


def settings_findings(settings: Settings) -> Iterator[Finding]:
    """Summarize what is watched, and warn about what may be a mistake."""
    asked_for = (
        f"{', '.join(settings.mongo_watch_operations)} of "
        f"{format_names(settings.mongo_watch_collections)} in "
        f"{format_databases(tuple(settings.selections.databases))}, "
        f"into stream{'s' if len(settings.streams) > 1 else ''} {format_names(settings.streams)}"
    )
    yield Check("settings", "watched").ok(asked_for)
    if from_context := [it for it in settings_in_force(os.environ) if it.source == "NATS context"]:
        names = format_names([it.name for it in from_context])
        yield Check("settings", "context").ok(f"{names} from {from_context[0].path}")
    if slow := missing_encoder():
        yield Check("settings", "encoder").warning(slow.message, slow.remedy)
    for warning in find_setting_warnings(os.environ, settings):
        yield Check("settings", warning.kind).warning(warning.problem, warning.remedy)
    for reason in Leaks(settings).readings():
        yield Check("settings", "hidden fields").warning(reason.message, reason.remedy)
    for reason in idle_settings(settings):
        yield Check("settings", "no effect").warning(reason.message, reason.remedy)


def metrics_findings(settings: Settings, *, collections: int) -> Iterator[Finding]:
    """Suggest HTTP_METRICS=problems if the full metrics of the watched collections are large."""
    if settings.http_metrics == "all" and collections >= _MANY_COLLECTIONS:
        yield Check("settings", "metrics").warning(
            f"{collections:,} collections make about {collections * _SERIES_PER_COLLECTION:,} "
            f"series in /metrics, and {format_bytes(collections * _SCRAPE_BYTES_PER_COLLECTION)} "
            "for each scrape of all instances",
            "if Prometheus scrapes mnc, set HTTP_METRICS=problems to export only totals and the "
            "collections that have a problem",
        )
