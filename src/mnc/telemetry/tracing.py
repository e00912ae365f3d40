"""Trace batches with OpenTelemetry, if its standard variables ask for it.

Each batch of a lane is a span, with a child span for each attempt to publish it. Each write of a
token document is a span of its own. Messages carry the context of their attempt in headers, so that
consumers can continue the trace. OpenTelemetry is only imported if it is used.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Self

import structlog

from mnc.model import EncodedEvent, Namespace

_ENDPOINTS = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
_PROTOCOL = "http/protobuf"

_NOTHING = nullcontext()
_NO_HEADERS = nullcontext[Mapping[str, str]]({})


class Tracing:
    """Traces nothing. `mnc.telemetry.otel` has a class that does, with the error of each block."""

    def lane(self, _: Namespace, /) -> Self:
        """Return the tracing for a collection's lane."""
        return self

    def batch(self, _: Sequence[EncodedEvent], /) -> AbstractContextManager[None]:
        """Trace a batch until it is stored."""
        return _NOTHING

    def publish(self, _: Sequence[EncodedEvent], /) -> AbstractContextManager[Mapping[str, str]]:
        """Trace an attempt to publish events. Returns headers for their messages."""
        return _NO_HEADERS

    def checkpoint(self) -> AbstractContextManager[None]:
        """Trace a write of the token document."""
        return _NOTHING

    def close(self) -> None:
        """Send the remaining spans. Blocks until the collector answers or the SDK gives up."""


UNTRACED = Tracing()


def open_tracing(environ: Mapping[str, str]) -> Tracing:
    """Return the tracing that the standard variables (`OTEL_*`) ask for.

    If that isn't possible, it logs a warning and traces nothing, because the variables may be
    meant for other programs, and events matter more than traces.
    """
    exporters = environ.get("OTEL_TRACES_EXPORTER")
    is_disabled = environ.get("OTEL_SDK_DISABLED", "").lower() == "true" or exporters == "none"
    if is_disabled or not (exporters or any(map(environ.get, _ENDPOINTS))):
        return UNTRACED
    if problem := _unsupported(environ):
        structlog.get_logger().warning("tracing.unavailable", reason=problem)
        return UNTRACED
    try:
        from mnc.telemetry.otel import OpenTelemetryTracing  # noqa: PLC0415
    except ModuleNotFoundError:
        structlog.get_logger().warning(
            "tracing.unavailable",
            reason="OTEL_ variables ask for traces, but OpenTelemetry isn't installed",
            remedy="install mnc[otel], or set OTEL_SDK_DISABLED=true",
        )
        return UNTRACED
    return OpenTelemetryTracing.from_environment()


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
