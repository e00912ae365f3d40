"""Tracing with OpenTelemetry, for the extra `mnc[otel]`; see `mnc.telemetry.tracing`.

The SDK reads its standard variables, and exports in a thread of its own. Spans don't record
exceptions, because messages of client libraries may quote documents.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from copy import copy
from importlib.metadata import entry_points
from typing import Self

import structlog
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.trace import (
    NonRecordingSpan,
    Span,
    SpanContext,
    SpanKind,
    StatusCode,
    TraceFlags,
    get_current_span,
    set_span_in_context,
)
from urllib3.util import ssl_

from mnc import __version__
from mnc.errors import MncError
from mnc.model import EncodedEvent, Namespace
from mnc.support.formatting import format_names
from mnc.telemetry.tracing import Tracing

_REPEATING = ("opentelemetry.exporter", "opentelemetry.sdk._shared_internal")
"""Loggers that are silenced, because they log every few seconds while the collector is down."""


class OpenTelemetryTracing(Tracing):
    """Traces the process, or one of its lanes."""

    def __init__(self, provider: TracerProvider, propagators: Sequence[TextMapPropagator]) -> None:
        self.source: Mapping[str, str] = {}
        """The attributes that name a lane's collection."""
        self._provider = provider
        self._propagators = propagators
        self._tracer = provider.get_tracer("mnc", __version__)

    @classmethod
    def from_environment(cls, propagators: Sequence[TextMapPropagator] = ()) -> Self:
        """Configure the SDK with its standard variables. An invalid value may raise any error."""
        for name in _REPEATING:
            logging.getLogger(name).setLevel(logging.CRITICAL)
        # Verify the collector like `client_context`. The exporter takes no TLS context.
        vars(ssl_)["VERIFY_X509_STRICT"] = 0
        named = {"service.name": "mnc", "service.version": __version__}
        resource = Resource.create({**named, **OTELResourceDetector().detect().attributes})
        # Without `shutdown_on_exit=False`, the process would wait at exit for a collector that is
        # down.
        provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        provider.add_span_processor(BatchSpanProcessor(ReportingExporter(OTLPSpanExporter())))
        return cls(provider, propagators)

    def lane(self, namespace: Namespace, /) -> Self:
        """See `Tracing.lane`."""
        names = {"db.namespace": namespace.database, "db.collection.name": namespace.collection}
        lane = copy(self)
        lane.source = {"db.system.name": "mongodb", **names}
        return lane

    def close(self) -> None:
        """See `Tracing.close`."""
        self._provider.shutdown()

    def batch(self, events: Sequence[EncodedEvent], /) -> AbstractContextManager[None]:
        """See `Tracing.batch`."""
        return self._span("mnc.batch", SpanKind.INTERNAL, _size(events))

    @contextmanager
    def publish(self, events: Sequence[EncodedEvent], /) -> Iterator[Mapping[str, str]]:
        """See `Tracing.publish`."""
        attributes = {"messaging.system": "nats", "messaging.operation.type": "send"}
        with self._span("mnc.publish", SpanKind.PRODUCER, {**attributes, **_size(events)}):
            headers: dict[str, str] = {}
            context = set_span_in_context(_with_sampled_flag_only(get_current_span()))
            for propagator in self._propagators:
                propagator.inject(headers, context)
            yield headers

    def checkpoint(self) -> AbstractContextManager[None]:
        """See `Tracing.checkpoint`."""
        return self._span("mnc.checkpoint", SpanKind.CLIENT, {})

    @contextmanager
    def _span(
        self, name: str, kind: SpanKind, attributes: Mapping[str, str | int]
    ) -> Iterator[None]:
        with self._tracer.start_as_current_span(
            name,
            kind=kind,
            attributes={**self.source, **attributes},
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            try:
                yield
            except MncError as error:
                span.set_attribute("error.type", error.kind)
                span.set_status(StatusCode.ERROR, error.message)
                raise


class ReportingExporter(SpanExporter):
    """Wraps an exporter, and logs when it begins to fail and when it works again."""

    def __init__(self, exporter: SpanExporter) -> None:
        self._exporter = exporter
        self._is_failing = False
        self._log = structlog.get_logger()

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Export `spans`. If that fails, they are lost."""
        result = self._exporter.export(spans)
        is_failing = result is not SpanExportResult.SUCCESS
        if is_failing and not self._is_failing:
            self._log.warning("tracing.export_failing")
        if self._is_failing and not is_failing:
            self._log.info("tracing.export_recovered")
        self._is_failing = is_failing
        return result

    def shutdown(self) -> None:
        """Shut down the wrapped exporter."""
        self._exporter.shutdown()


def load_propagators(names: str) -> Sequence[TextMapPropagator]:
    """Return the installed propagators in a value of OTEL_PROPAGATORS, and warn about the others.

    The specification says to ignore an unknown name, but `opentelemetry.propagate` raises an error
    when it is imported. So mnc never imports that module.
    """
    wanted = dict.fromkeys(filter(None, map(str.strip, names.lower().split(","))))
    if "none" in wanted:
        return ()
    installed = entry_points(group="opentelemetry_propagator")
    if missing := [name for name in wanted if name not in installed.names]:
        structlog.get_logger().warning(
            "tracing.propagator_ignored",
            reason=f"OTEL_PROPAGATORS has {format_names(missing)}, which isn't installed",
            remedy="if consumers need its headers, install the propagator's package",
        )
    return [installed[name].load()() for name in wanted if name not in missing]


def _with_sampled_flag_only(span: Span) -> Span:
    """Return a stand-in for the span, without the flag for a random trace id (02).

    OpenTelemetry for Go up to 1.41 ignores a `traceparent` with the flags 03.
    """
    own = span.get_span_context()
    flags = TraceFlags(own.trace_flags & TraceFlags.SAMPLED)
    return NonRecordingSpan(
        SpanContext(own.trace_id, own.span_id, own.is_remote, flags, own.trace_state)
    )


def _size(events: Sequence[EncodedEvent]) -> Mapping[str, str | int]:
    return {
        "messaging.batch.message_count": len(events),
        "messaging.message.body.size": sum(len(event.payload) for event in events),
    }
