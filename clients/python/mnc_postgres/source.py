"""Where a table's changes come from."""

from dataclasses import dataclass

from nats.js import JetStreamContext


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """A collection in a stream, and the name of its table."""

    jetstream: JetStreamContext
    stream: str
    collection: str
    schema: str | None
    table: str
