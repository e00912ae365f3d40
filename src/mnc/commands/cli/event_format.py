"""Formats events for `mnc tail` and `mnc up`: as a table, as tab-separated lines or as JSON."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from rich.console import RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from mnc.nats.read.event_parsing import UNKNOWN, ShownEvent, as_mapping
from mnc.support.json_text import to_json
from mnc.support.quoting import printable_json

_LONG_LAG_S = 10.0


def plain_line(event: ShownEvent) -> str:
    """Return time, collection, operation, id and lag in ms or `-`, separated by tabs."""
    time = datetime.fromtimestamp(event.stored_at_s, UTC).isoformat("T", "milliseconds")
    time = time.removesuffix("+00:00")
    lag = UNKNOWN if event.lag_s is None else f"{event.lag_s * 1000:.0f}"
    return f"{time}Z\t{event.collection}\t{event.operation}\t{format_id(event)}\t{lag}"


def json_line(event: ShownEvent) -> str:
    """Return the event and its payload as one line of JSON.

    `id` is the document's `_id` in Extended JSON or, if the payload has none, the text of the id in
    the subject or a header. `lag_s` is null if it is unknown. Only dead letters have the field
    `dead_letter`, which is their cause. The clients' `restore_change` reads such a line.
    """
    change = event.change
    key = as_mapping(as_mapping(change).get("documentKey"))
    line = {
        "subject": event.subject,
        "seq": event.stream_seq,
        "operation": event.operation,
        "collection": event.collection,
        "id": key.get("_id", event.document_id),
        "lag_s": None if event.lag_s is None else round(event.lag_s, 6),
        "headers": event.headers,
        "payload": change,
    }
    if event.dead_letter is not None:
        line["dead_letter"] = event.dead_letter
    return printable_json(to_json(line).decode())


def format_id(event: ShownEvent) -> str:
    """Return the document id, and the cause if the event is a dead letter."""
    document_id = event.document_id or UNKNOWN
    if event.dead_letter is None:
        return document_id
    return f"{document_id} (dead letter: {event.dead_letter})"


def format_lag(lag_s: float | None) -> str:
    """Format a lag in milliseconds, or in seconds from 10 s on; an unknown one is `-`."""
    if lag_s is None:
        return "-"
    return f"{lag_s * 1000:,.0f} ms" if lag_s < _LONG_LAG_S else f"{lag_s:,.0f} s"


OPERATION_STYLES = {"insert": "green", "update": "yellow", "replace": "cyan", "delete": "red"}


def event_table(events: Iterable[ShownEvent], *, today: datetime) -> Table:
    """Return a table of time, collection, operation, id and lag, without a header.

    Its widths are fixed, so that consecutive tables line up. Times are in the time zone of
    `today`; events of other days show their date instead.
    """
    table = Table.grid(padding=(0, 2, 0, 0), expand=True)
    table.add_column(width=len("23:59:59.999"), style="dim", no_wrap=True)
    table.add_column(width=16, no_wrap=True)
    table.add_column(ratio=1, no_wrap=True)
    table.add_column(width=len("10,000 ms"), no_wrap=True, justify="right")
    for event in events:
        time = datetime.fromtimestamp(event.stored_at_s, today.tzinfo)
        is_today = time.date() == today.date()
        # The operation shares its cell with the id, so that `snapshotBegin` isn't cut off.
        operation = event.operation.ljust(len("replace")), OPERATION_STYLES.get(event.operation, "")
        # As Text, because rich would interpret markup in a string.
        table.add_row(
            time.time().isoformat("milliseconds") if is_today else f"{time:%Y-%m-%d}",
            Text(event.collection),
            Text.assemble(operation, "  ", format_id(event)),
            format_lag(event.lag_s),
        )
    return table


def history_lines(events: Iterable[ShownEvent], *, today: datetime) -> Iterator[RenderableType]:
    """Yield each event's row of `event_table`, then its sequence number and changed fields."""
    for event in events:
        yield event_table([event], today=today)
        details = Text(f"seq {event.stream_seq}", "dim")
        yield Padding(Text.assemble(details, "  ", ", ".join(event.changed_paths)), (0, 0, 0, 14))
