"""The headers that carry the progress of a snapshot or a rewind.

In a stream without markers, a collection's position is read from its last message, and any message
may turn out to be the last one before a crash. So every message that is stored during a backfill
carries the backfill's progress, including the changes between a snapshot's documents. Consumers
also recognise a rewind by `Mnc-Rewind`; `Mnc-Snapshot` is internal, except that the Postgres sink
relies on its presence in the changes that are published during a snapshot.
"""

from typing import Final

from mnc.model import Backfill, EncodedEvent, Rewind, Snapshot
from mnc.position.format import write_backfill
from mnc.support.json_text import Raw, to_json

SNAPSHOT_HEADER: Final = "Mnc-Snapshot"
REWIND_HEADER: Final = "Mnc-Rewind"


def progress_line(name: str, backfill: Backfill) -> str:
    """Return the line of the header `name`. A snapshot's query is never part of it."""
    return _line(name, write_backfill(backfill, with_query=False))


def progress_template(name: str, backfill: Backfill) -> tuple[str, str, str]:
    """Split `progress_line` at the two values that differ between the messages of a backfill.

    The line for a message is `f"{before}{count}{between}{last}{after}"`, which takes a tenth of the
    time of `progress_line`. `count` is `Snapshot.documents` or `Rewind.events`. `last` is
    `Snapshot.after` or the text of `Rewind.replayed`, neither of which needs escaping in JSON.
    """
    fields = write_backfill(backfill, with_query=False)
    fields["documents"] = Raw(b"\0")  # JSON never contains this character
    name_of_last = "replayed" if isinstance(backfill, Rewind) else "after"
    fields[name_of_last] = Raw(b'"\0"')
    before, between, after = _line(name, fields).split("\0")
    return before, between, after


def _line(name: str, fields: object) -> str:
    return f"{name}: {to_json(fields).decode()}\r\n"


def with_progress(event: EncodedEvent, snapshot: Snapshot) -> EncodedEvent:
    """Return `event` carrying `snapshot`, which is the progress once the event is stored."""
    headers = event.headers + progress_line(SNAPSHOT_HEADER, snapshot)
    return event.replace(headers=headers, backfill=snapshot)
