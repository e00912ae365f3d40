"""The vectors for a worker's layout: the subject filters and partitions that a marker implies.

`mnc workers` and the clients each derive the layout, and a replica rejects consumers whose layout
is spelled differently from its own. The expected values come from `mnc.workers.layout`.

    stream, subject, data   the marker, with only those fields that affect the layout
    filter                  the filter of a worker without partitions
    pattern, count          `mnc.filter` and `mnc.count` of a worker with partitions, or "" and 0
    consumers               the filters of the first and of the last partition's consumer
    events                  events, and whether each reaches the partition that has its document
    history                 only if the marker has one: what `PartitionHistory` has in the clients
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from mnc.encode.document_id import encode_document_id
from mnc.encode.headers import KEY_HEADER, decode_headers
from mnc.encode.subject import NO_DOCUMENT, SubjectTemplate, common_events, marker_subject
from mnc.model import Namespace, StoredOperation, StreamSeq
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.subject_history import Partitioning, Shape, SubjectHistory
from mnc.workers.layout import Layout, layouts_in

_DEFAULT: Final = SubjectTemplate().text
_PARTITIONED: Final = "{stream}.{collection}.{partition:4}.{operation}.{id}"
_BY_DATABASE: Final = "{stream}.{database}.{collection}.{partition:3}.{id}"
_OTHER_TEMPLATES: Final = (
    "{stream}.{collection}",
    "{stream}.{collection}.{id}.{operation}",
    "{stream}.{collection}.v1.{field:address.country}.{id}",
    "{stream}.{database}.{collection}.{operation}.{id}",
    "{stream}.{collection}.{database}.{id}",
    "{stream}.{operation}.{collection}",
    "{stream}.{field:tenant}.{collection}.{operation}.{id}",
    "{stream}.users-v2.{collection}.{id}",  # the word only begins like the collection
    "{stream}.{collection}.{partition:2}",
    "{stream}.{collection}.{partition:8}.{id}",  # has the default filter, which markers omit
    "{stream}.{collection}.{operation}.{id}.{partition:1024}",
    "{stream}.{collection}.{partition:5}.{operation}.v1.{id}",
    "{stream}.{collection}.{partition:5}.{id}.v1",
    "{stream}.{collection}.{partition:2}.{partition:16}.{id}",
    "{stream}.{partition:16}.{collection}",
    "{stream}.{partition:16}.{database}.{collection}.{operation}.{id}",
    "{stream}.cdc.{field:tenant}.{collection}.{partition:10}.{id}",
    "{stream}.{collection}.{operation}.{partition:8:key}",
    "{stream}.{partition:3:meta.key}.{collection}.{id}",
    "{stream}.users.{collection}.{partition:4}",
)


class _Source(NamedTuple):
    """A watched collection."""

    key: str = "users"
    home: str = "shop"
    marker_key: str = ""
    """The key in the marker's subject, if the default database has changed since it was chosen."""
    stream: str = "cs"


_SOURCES: Final = {
    "the default database": _Source(),
    "another database": _Source("crm.users"),
    "a dotted name": _Source("shop.fs.files"),
    "an escaped name": _Source("é *>:~@{partition}"),
    "a hashed name": _Source("ü" * 40),
    "a new default database": _Source(marker_key="shop.users"),
    "a former default database": _Source("shop.users", "crm", "users"),
    "an escaped former default database": _Source("é:~@(1).users", "crm", "users"),
    "a long former default database": _Source("é" * 31 + ".subscriptions", "crm", "subscriptions"),
    "a stream that is named like markers": _Source(stream="job_position"),
}

_EVENTS: Final[tuple[tuple[str, StoredOperation, str], ...]] = (
    ("", "insert", encode_document_id("ann@example.com")),
    ("", "delete", encode_document_id(42)),
    ("", "drop", NO_DOCUMENT),
    (_PARTITIONED.replace(":4", ":7"), "insert", encode_document_id("bob")),
    ("{stream}.{collection}.{operation}.{partition:8:kye}", "insert", encode_document_id(1)),
)
"""The template, if the event predates the marker's template, then the operation and the id."""

_HISTORIES: Final = (
    ("8",),
    ("8", "16"),
    ("8", "16", "8"),
    ("8:key", "8:to", "8:key", "8", ""),
    ("", "8"),
    ("", ".v2"),
)
"""The arguments of `{partition:…}`, or other ends of the subject, that a collection has had in
turn, for ten events each."""


def records() -> Iterator[Mapping[str, object]]:
    """Yield markers, each with the layout that a client has to derive from it."""
    for text in (_DEFAULT, _PARTITIONED, _BY_DATABASE):
        for name, source in _SOURCES.items():
            yield _record(f"{text} with {name}", text, source)
    for text in _OTHER_TEMPLATES:
        yield _record(text, text, _Source())
    for text in (_DEFAULT, _PARTITIONED):
        yield _record(f"{text} with an old marker", text, _Source(), is_old=True)
    for arguments in _HISTORIES:
        yield _record_with_history(arguments, has_periods=True)
        yield _record_with_history(arguments, has_periods=False)


def _record_with_history(arguments: Sequence[str], *, has_periods: bool) -> Mapping[str, object]:
    ends = [f".{{partition:{it}}}" if it[:1].isdigit() else it for it in arguments]
    texts = ["{stream}.{collection}.{operation}" + it for it in ends]
    first, *later = map(_shape, map(SubjectTemplate, texts))
    history = SubjectHistory(first, 3)
    for number, shape in enumerate(later, 1):
        history = history.changed_to(shape, 10 * number, 1.8e9 + number)
    name = f"after {arguments}, with {'periods' if has_periods else 'their summary'}"
    record = _record(name, texts[-1], _Source())
    field = history.write()["partitionHistory"] if has_periods else without_periods(history)
    keyed, others_seq = history.last_keyed, history.others_until(history.present.partitioning)
    marker = json.loads(str(record["data"])) | {"partitionHistory": field}
    return {
        **record,
        "data": json.dumps(marker, separators=(",", ":")),
        "history": {
            "sinceSeq": history.since_seq,
            "othersUntilSeq": others_seq if any("{partition" in it for it in ends) else 0,
            "keyedUntilSeq": keyed.until_seq if keyed else 0,
            "keyedField": keyed.partitioning.field if keyed else "",
        },
    }


def without_periods(history: SubjectHistory) -> dict[str, object]:
    """Return `partitionHistory` in the old form that a stream may still have.

    `former` has each partitioning's last events, and the last time at which it ended.
    """
    field: dict[str, object] = {"since": history.since_seq}
    ended_at_s = {it.partitioning: it.ended_at_s for it in history.periods}
    partitionings = {history.present.partitioning, *ended_at_s}
    if len(partitionings) == 1 or all(it.partitions == 1 for it in partitionings):
        return field
    lasts = filter(None, map(history.period_of, sorted(ended_at_s, key=ended_at_s.__getitem__)))
    field["former"] = [
        {
            "filter": it.partitioning.pattern,
            "count": it.partitioning.partitions,
            **({"field": it.partitioning.field} if it.partitioning.field else {}),
            "after": it.after_seq,
            "until": it.until_seq,
            "endedAt": ended_at_s[it.partitioning],
        }
        for it in lasts
    ]
    return field


def _shape(template: SubjectTemplate) -> Shape:
    events = template.matching("cs", "users")
    return Shape(events, None, Partitioning.of_events(events, template.partition_settings))


def _record(name: str, text: str, source: _Source, *, is_old: bool = False) -> Mapping[str, object]:
    template, marker_key = SubjectTemplate(text, source.home), source.marker_key or source.key
    marker: dict[str, object] = {}
    events = template.matching(source.stream, source.key)
    if events != common_events(source.stream, marker_key):
        marker["events"] = events
    if not is_old:
        marker["database"] = Namespace.of(source.key, home=source.home).database
        marker["settings"] = template.partition_settings
    subject = marker_subject(source.stream, marker_key)
    *partitioned, whole = layouts_in(marker, subject)
    record: dict[str, object] = {
        "name": name,
        "stream": source.stream,
        "subject": subject,
        "data": json.dumps(marker, separators=(",", ":")),
        "filter": whole.pattern,
    }
    if not partitioned:
        return record | {"pattern": "", "count": 0, "consumers": [], "events": []}
    (layout,) = partitioned
    numbers = (0, layout.partitions - 1)
    return record | {
        "pattern": layout.pattern,
        "count": layout.partitions,
        "consumers": [{"number": it, "filters": layout.filters(it)} for it in numbers],
        "events": [*_events(text, source, layout)],
    }


def _events(text: str, source: _Source, layout: Layout) -> Iterator[Mapping[str, object]]:
    for earlier_text, operation, document_id in _EVENTS:
        template = SubjectTemplate(earlier_text or text, source.home)
        subject = template.write(source.stream, source.key, operation, document_id, "acme")
        headers = {KEY_HEADER: document_id}
        if key := template.order_key:
            headers = {} if operation == "drop" else headers | decode_headers(key.headers("acme"))
        fits = layout.fits(StreamMessage(subject, StreamSeq(1), 0, headers, b""))
        yield {"subject": subject, "headers": headers, "fits": fits}
