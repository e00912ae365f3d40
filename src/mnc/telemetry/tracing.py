"""Trace batches with OpenTelemetry, if its standard variables ask for it.

Each batch of a lane is a span, with a child span for each attempt to publish it. Each write of a
token document is a span of its own. Messages carry the context of their attempt in headers, so that
consumers can continue the trace. OpenTelemetry is only imported if it is used.
"""

import importlib
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import structlog

from mnc.model import EncodedEvent, Namespace

_PROTOCOL = "http/protobuf"

_NOTHING = nullcontext()
_NO_HEADERS = nullcontext[Mapping[str, str]]({})


class LaneTracer:
    """Traces one collection. This one traces nothing; others note the error that ends a block."""

    def batch(self, _: Sequence[EncodedEvent], /) -> AbstractContextManager[None]:
        """Trace a batch until it is stored."""
        return _NOTHING

    def publish(self, _: Sequence[EncodedEvent], /) -> AbstractContextManager[Mapping[str, str]]:
        """Trace an attempt to publish events. Returns headers for their messages."""
        return _NO_HEADERS

    def checkpoint(self) -> AbstractContextManager[None]:
        """Trace a write of the token document."""
        return _NOTHING


UNTRACED = LaneTracer()


class Tracing:
    """Traces the process. This one traces nothing; `mnc.telemetry.otel` has another."""

    def lane(self, _: Namespace, /) -> LaneTracer:
        """Return the tracer for a collection's lane."""
        return UNTRACED

    def close(self) -> None:
        """Send the remaining spans. Blocks until the collector answers or the SDK gives up."""


def open_tracing(environ: Mapping[str, str]) -> Tracing:
    """Return the tracing that the standard variables (`OTEL_*`) ask for.

    If that isn't possible, it logs a warning and traces nothing, because the variables may be
    meant for other programs, and events matter more than traces.
    """
    if not _is_asked_for(environ):
        return Tracing()
    if problem := _unsupported(environ):
        structlog.get_logger().warning("tracing.unavailable", reason=problem)
        return Tracing()
    try:
        otel = importlib.import_module("mnc.telemetry.otel")
    except ModuleNotFoundError:
        structlog.get_logger().warning(
            "tracing.unavailable",
            reason="OTEL_ variables ask for traces, but OpenTelemetry isn't installed",
            remedy="install mnc[otel], or set OTEL_SDK_DISABLED=true",
        )
        return Tracing()
    tracing: Tracing = otel.OpenTelemetryTracing.from_environment()
    return tracing


def _is_asked_for(environ: Mapping[str, str]) -> bool:
    exporters = environ.get("OTEL_TRACES_EXPORTER", "")
    if environ.get("OTEL_SDK_DISABLED", "").lower() == "true" or exporters == "none":
        return False
    return bool(
        exporters
        or environ.get("OTEL_EXPORTER_OTLP_ENDPOINT")
        or environ.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
    )


def _unsupported(environ: Mapping[str, str]) -> str | None:
    """Return which variable has an unsupported value, or None."""
    exporters = environ.get("OTEL_TRACES_EXPORTER") or "otlp"
    if exporters != "otlp":
        return f"OTEL_TRACES_EXPORTER: found {exporters!r}; allowed: otlp or none"
    for name in ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL"):
        protocol = environ.get(name)
        if protocol:
            return None if protocol == _PROTOCOL else f"{name}: {protocol!r} is not {_PROTOCOL}"
    return None
