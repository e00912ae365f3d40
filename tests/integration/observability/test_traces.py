"""Traces of `mnc serve`: a collector gets the spans, and messages carry their context."""

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from tests.support.http_server import http_server


class _Collector:
    """An OpenTelemetry collector that keeps what it gets."""

    def __init__(self):
        self.services = set()
        self.spans = []

    def receive(self, body):
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            for attribute in resource.resource.attributes:
                if attribute.key == "service.name":
                    self.services.add(attribute.value.string_value)
            for scope in resource.scope_spans:
                self.spans.extend(scope.spans)
        return 200, b""


def test_messages_carry_the_trace_context_of_exported_publish_spans(deploy):
    """Each `traceparent` header refers to an `mnc.publish` span that the collector received.

    The exception is a message that copies this header from a field, in any letter case.
    """
    collector = _Collector()
    with http_server(collector.receive) as url:
        deployment = deploy()
        deployment.start_ready(OTEL_EXPORTER_OTLP_ENDPOINT=url, NATS_HEADER_FIELDS="TraceParent")
        for name in deployment.collections:
            deployment.db[name].insert_many([{}, {}, {"TraceParent": "own"}, {}, {}])
        deployment.finish(10)  # the shutdown flushes the spans
    assert collector.services == {"mnc"}
    assert {span.name for span in collector.spans} == {"mnc.batch", "mnc.publish", "mnc.checkpoint"}
    attempts = {
        (span.trace_id.hex(), span.span_id.hex())
        for span in collector.spans
        if span.name == "mnc.publish"
    }
    headers = [it.headers for it in deployment.oracle.messages()]
    assert [it.get("traceparent") for it in headers if "TraceParent" in it] == [None, None]
    named = {tuple(it["traceparent"].split("-")[1:3]) for it in headers if "TraceParent" not in it}
    assert named <= attempts
