"""Trace batches with OpenTelemetry, if its standard variables ask for it.

Each batch of a lane is a span, with a child span for each attempt to publish it. Each write of a
token document is a span of its own. Messages carry the context of their attempt in headers, so that
consumers can continue the trace. OpenTelemetry is only imported if it is used.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Self

from mnc.model import EncodedEvent, Namespace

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
