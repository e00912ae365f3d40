"""The tracing interface that lanes call, and its default implementation, which does nothing.

Each batch is a span, with a child span for each attempt to publish it. Each checkpoint write is a
separate span. Messages carry the trace context of their attempt in headers, so that consumers can
continue the trace. `otel.py` has the real implementation, and `tracing_setup.py` selects it.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Self

from mnc.model import EncodedEvent, Namespace

_NOTHING = nullcontext()
_NO_HEADERS = nullcontext[Mapping[str, str]]({})


class Tracing:
    """Traces nothing. The subclass in `otel.py` records a span, and any error, for each block."""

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
        """Trace a checkpoint write."""
        return _NOTHING

    def close(self) -> None:
        """Send the remaining spans. Blocks until the collector answers or the SDK gives up."""


UNTRACED = Tracing()
