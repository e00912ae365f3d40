"""Compare the C encoder with the Python encoder on one input of the fuzzer.

An input is one byte that selects the settings, followed by the elements of a BSON array, as in a
reply from MongoDB. The elements are read both as change events and as the documents of a snapshot.

The C encoder may decline anything. But whatever it does write must be what Python writes, and must
not have a defect that only Python would report.

`python -m tests.fuzz.comparison FILE` replays a saved input; run it through `.scripts/sanitize`.
"""

import sys
from datetime import datetime
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple, get_args
from unittest.mock import patch

import bson
from tests.support.sanitizers import require_sanitizers

from mnc.encode.defects import find_defects, missing_documents, with_defects
from mnc.encode.event import Encoder
from mnc.encode.header_fields import HeaderField
from mnc.encode.hidden_fields import Exclude, Hash, HiddenFields, Redact
from mnc.encode.payloads import payload_writer
from mnc.encode.raw_events import RawEvents, Stamp, read_events, read_keys, wrap_documents
from mnc.encode.snapshot import as_change_event
from mnc.encode.subject import SubjectTemplate
from mnc.model import Namespace, PayloadForm
from mnc.mongo.decode.decoding import decode_documents, document_key
from mnc.mongo.decode.incremental_decoder import Span, elements

_TREATMENTS = {
    "a": Redact(),
    "b.c": Exclude(),
    "c": Hash(b"a key"),
    "d.a": Hash(b"a key of more than 64 bytes, which is hashed before it is used for HMAC"),
    "e": Exclude(),
}
_INCLUDED = ("a", "b.a", "b.b.a", "c", "d", "f")
_HEADER_FIELDS = (HeaderField("F", "f"), HeaderField("A", "b.a"))


class Settings(NamedTuple):
    """The settings that change what the C encoder does."""

    payload: str
    subject: str
    has_hidden_fields: bool
    has_allow_list: bool
    has_cloud_event_headers: bool

    def encoder(self):
        return Encoder(
            stream="cs",
            write=payload_writer(self.payload, stream="cs"),
            subject=SubjectTemplate(self.subject),
            header_fields=_HEADER_FIELDS if "{field:" in self.subject else (),
            hidden_fields=HiddenFields.of(
                _TREATMENTS if self.has_hidden_fields else {},
                included=_INCLUDED if self.has_allow_list else (),
            ),
            has_cloud_event_headers=self.has_cloud_event_headers,
        )


SETTINGS = [
    Settings(*each)
    for each in product(
        [*get_args(PayloadForm), "field:a", "field:b", "field:b.a", "field:c"],
        [SubjectTemplate().text, "{stream}.{collection}.{field:f}.{partition:8}.{field:b.a}"],
        [False, True],
        [False, True],
        [False, True],
    )
]
"""An input's first byte is an index into this list, modulo its length."""

_ENCODERS = [settings.encoder() for settings in SETTINGS]

_NAMESPACE = Namespace(database="shop", collection="orders")
_SNAPSHOT_FIELDS = bson.encode({"operationType": "read", "ns": {"db": "shop", "coll": "orders"}})
_SNAPSHOT_TOKEN = "826B24388900000001S01"  # noqa: S105 - a resume token
_READ_AT = datetime(2026, 12, 17, 19, 31, 21, 120_000)  # noqa: DTZ001 - as bson decodes dates


def compare(data):
    """Return how many messages the C encoder wrote for an input. Raises if Python disagrees."""
    if not data:
        return 0
    encoder, array = _ENCODERS[data[0] % len(SETTINGS)], data[1:]
    if keys := read_keys(array, 0, len(array)):
        _assert_same(keys, [document_key(raw) for raw in _documents(array)])
    wrapped = wrap_documents(array, 0, len(array), _SNAPSHOT_FIELDS[4:-1])
    with patch("time.time_ns", lambda: 1_797_535_882_000_000_000):  # Debezium writes the time
        changes = _compare_run(array, encoder, partial(_decode_change, array))
        return changes + _compare_run(wrapped, encoder, partial(_decode_document, array))


def _compare_run(array, encoder, decode):
    """Write all events in one call, so that an event may inherit state from the one before it."""
    identities = read_events(array, 0, len(array))
    run = RawEvents(array, (0, len(array)), identities, decode=None)
    changes = [index for index, it in enumerate(identities) if it and it[1]]
    reads = [index for index, it in enumerate(identities) if it and not it[1]]
    count = 0
    for indexes, stamp in (
        (changes, None),
        (reads, Stamp((_SNAPSHOT_TOKEN,) * len(reads), _READ_AT)),
    ):
        messages = encoder.encode_run(run, indexes, "orders", stamp)
        for index, message in zip(indexes, messages, strict=True):
            if message is None:
                continue
            change = decode(index)
            _assert_same(missing_documents(identities[index][5]), find_defects(change))
            expected = encoder.encode(stamp.apply(change) if stamp else change, "orders")
            _assert_same(message, expected)
            _assert_same(message.token.type_bits, expected.token.type_bits)  # `==` ignores them
            count += 1
    return count


def _documents(array):
    return [array[value:end] for _, value, end in elements(array, Span(0, len(array)))]


def _decode_change(array, index):
    ((change, defects),) = decode_documents([_documents(array)[index]])
    return with_defects(change, defects)


def _decode_document(array, index):
    ((document, defects),) = decode_documents([_documents(array)[index]])
    return with_defects(as_change_event(_NAMESPACE, document), defects)


def _assert_same(in_c, in_python):
    assert in_c == in_python, f"the encoders differ\nC:      {in_c!r}\nPython: {in_python!r}"


def _replay(path):
    require_sanitizers()
    data = Path(path).read_bytes()
    print(SETTINGS[data[0] % len(SETTINGS)], flush=True)  # noqa: T201 - before a sanitizer aborts
    print(f"The encoders agree on {compare(data)} messages.")  # noqa: T201


if __name__ == "__main__":
    _replay(sys.argv[1])
