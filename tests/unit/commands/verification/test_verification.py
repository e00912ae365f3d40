"""How `mnc verify` reads a document from a message and compares it with MongoDB."""

import json
import math
from datetime import datetime
from pathlib import Path

import pytest
from bson import Decimal128, Int64
from bson.datetime_ms import DatetimeMS
from tests.fakes.values import NAMESPACE

from mnc.commands.verification.message_reader import GONE, MessageReader, Version
from mnc.commands.verification.state import VerificationProgress, VerificationState
from mnc.commands.verification.verify import judge
from mnc.config import load_settings
from mnc.encode.event import Encoder
from mnc.encode.headers import decode_headers
from mnc.encode.payloads import payload_writer
from mnc.encode.subject import SubjectTemplate
from mnc.errors import ConfigError
from mnc.model import StreamSeq

_ENVIRON = {"MONGO_URI": "mongodb://127.0.0.1/test", "MONGO_WATCH_COLLECTIONS": "users"}
_EACH_FORM = pytest.mark.parametrize(
    "settings",
    [
        {},
        {"NATS_CLOUDEVENTS": "true"},
        {"NATS_SUBJECT": "{stream}.{collection}.event.all"},
        {"NATS_PAYLOAD": "canonical"},
        {"NATS_PAYLOAD": "canonical", "NATS_CLOUDEVENTS": "true"},
        {"NATS_PAYLOAD": "document"},
        {"NATS_PAYLOAD": "debezium"},
    ],
    ids=str,
)


def _read(operation, settings, *, rewrite=lambda payload: payload, **fields):
    """Encode an event with these settings, and read its message.

    `rewrite` transforms the payload before it is read.
    """
    loaded = load_settings({**_ENVIRON, **settings})
    own = loaded.for_collection(NAMESPACE)
    encoder = Encoder(
        stream="cs",
        subject=loaded.template_of(own),
        write=payload_writer(own.nats_payload, stream="cs"),
        has_cloud_event_headers=own.has_cloud_event_headers,
    )
    change = {
        "_id": {"_data": "82" + "0" * 20},
        "operationType": operation,
        "wallTime": datetime(2024, 3, 1),  # noqa: DTZ001 - as bson decodes it
        "ns": {"db": "test", "coll": "users"},
        **fields,
    }
    event = encoder.encode(change, "users")
    return MessageReader(own, encoder.subject).read(
        event.subject, decode_headers(event.headers), rewrite(event.payload)
    )


@_EACH_FORM
def test_verify_reads_the_same_document_from_insert_update_and_snapshot_events(settings):
    """`mnc verify` extracts a document's id and content from its event, to compare with MongoDB.

    In every NATS_PAYLOAD format, the three kinds of event give the same result, and a delete event
    marks the document as gone.
    """
    ann = {"documentKey": {"_id": 1.0}, "fullDocument": {"_id": 1.0, "name": "Ann"}}
    read, updated, inserted = (_read(it, settings, **ann) for it in ("read", "update", "insert"))
    assert read.key == updated.key == inserted.key == "1"
    assert read.content == updated.content == inserted.content != GONE
    bob = _read("update", settings, **ann | {"fullDocument": {"_id": 1.0, "name": "Bob"}})
    assert bob.content not in {read.content, GONE}
    assert _read("update", settings, **ann | {"fullDocument": None}).content == GONE
    assert _read("delete", settings, documentKey={"_id": 1}) == ("delete", "1", GONE)


def test_verify_treats_relaxed_and_canonical_json_as_equal():
    """After NATS_PAYLOAD changes, the stream contains messages in both formats."""
    document = {
        "_id": 1,
        "numbers": [Int64(2**60), 1.0, 1e21, math.nan, Decimal128("0.10")],
        "dates": [datetime(2024, 3, 1), DatetimeMS(-1000)],  # noqa: DTZ001 - as bson decodes them
    }
    ann = {"documentKey": {"_id": 1}, "fullDocument": document}
    read = _read("insert", {}, **ann)
    assert isinstance(read.content, bytes)
    assert _read("insert", {"NATS_PAYLOAD": "canonical"}, **ann) == read


def test_verify_ignores_differences_in_json_formatting():
    """The stream may still hold events from the previous connector, whose JSON contains spaces."""

    def as_earlier(payload):
        return json.dumps(json.loads(payload)).encode()

    ann = {
        "documentKey": {"_id": 1},
        "fullDocument": {"_id": 1, "name": "Zoë", "at": [1.5, 1e21, {}]},
    }
    read = _read("insert", {}, **ann)
    assert _read("insert", {}, rewrite=as_earlier, **ann) == read
    assert isinstance(read.content, bytes)


@_EACH_FORM
def test_a_drop_event_refers_to_no_document(settings):
    """`mnc verify` must not read a collection drop as a change to the document with `_id` null."""
    version = _read("drop", settings)
    assert (version.operation, version.key) == ("drop", None)


def test_an_update_without_a_post_image_leaves_the_document_content_unknown():
    """`mnc verify` compares each document in MongoDB with its latest event in the stream.

    If that event is an update without `fullDocument`, the content can't be compared, but the
    document must not be treated as deleted.
    """
    key = {"documentKey": {"_id": 1}}
    assert isinstance(_read("update", {}, **key).content, str)
    required = {"MONGO_FULL_DOCUMENT": "whenAvailable"}
    assert isinstance(_read("update", required, **key, fullDocument=None).content, str)


@pytest.mark.parametrize("payload", [b"", b"hello", b"[1]", b"{}"])
def test_a_malformed_payload_leaves_the_document_content_unknown(payload):
    """If a payload isn't a valid event, `mnc verify` records the content as unknown and continues.

    Such a message may come from another publisher. The document's id is still read from the
    subject.
    """
    own = load_settings(_ENVIRON).for_collection(NAMESPACE)
    version = MessageReader(own, SubjectTemplate()).read("cs.users.insert.1", {}, payload)
    assert version.key == "1"
    assert isinstance(version.content, str)


@pytest.mark.parametrize(
    ("stored", "content", "result"),
    [
        (b"one", b"one", None),
        (b"one", b"other", "changed"),
        (GONE, GONE, None),
        (GONE, b"one", "missing"),
        (b"one", GONE, "extra"),
        ("no document", b"one", None),
        ("no document", GONE, "extra"),
        (b"one", "can't be encoded", "unknown"),
        (GONE, "can't be encoded", "missing"),
    ],
)
def test_verify_classifies_a_document_as_equal_changed_missing_extra_or_unknown(
    stored, content, result
):
    """`mnc verify` compares each document in MongoDB with its latest event in the stream.

    `missing` means that only MongoDB has the document, and `extra` that only the stream has it.
    Both are detected even if the document's content can't be determined.
    """
    assert judge(stored, content) == result


def test_verify_matches_documents_to_messages_by_id_and_content(tmp_path):
    """A document in MongoDB matches only if the stream has a message with the same id and content.

    Messages from before the collection was emptied don't count. A later message that matches no
    document is flagged as a possible difference.
    """
    with VerificationState.open(tmp_path / "state.db", identity="test") as state:
        versions = [
            (StreamSeq(number), Version("insert", str(number), b"%d" % number))
            for number in range(1, 1202)
        ]
        state.store(versions, VerificationProgress(emptied_at=StreamSeq(5)))
        documents = [(str(number), b"%d" % number) for number in range(1, 1301)]
        documents[600:600] = [("700", b"another")]
        found = state.match(documents)
        assert found == [False] * 5 + [True] * 595 + [False] + [True] * 601 + [False] * 99
        equal = [key for (key, _), is_equal in zip(documents, found, strict=True) if is_equal]
        state.record_comparison(equal[1:], (), state.progress)
        state.suspect_unmatched()
        assert [suspect.key for suspect in state.suspects(after="", limit=10)] == equal[:1]


@pytest.mark.parametrize("others", [1, 2])
def test_verify_starts_while_other_runs_remove_the_shared_state_folder(
    tmp_path, monkeypatch, others
):
    """Each run removes the folder at its end if it is empty, as it is while another run starts."""
    mkdir, removals = Path.mkdir, [Path.rmdir] * others

    def create_and_lose(folder, **options):
        mkdir(folder, **options)
        if removals:
            removals.pop()(folder)

    monkeypatch.setattr(Path, "mkdir", create_and_lose)
    path = tmp_path / "shared" / "state.db"
    with VerificationState.open(path, identity="test"):
        assert path.exists()
    assert not removals


def test_verify_reports_a_state_file_that_cannot_be_opened(tmp_path):
    path = tmp_path / "state.db"
    path.symlink_to(tmp_path / "missing" / "state.db")
    with pytest.raises(ConfigError, match="can't use"), VerificationState.open(path, identity="x"):
        pass


def test_verify_compares_a_document_with_its_latest_message(tmp_path):
    """The highest sequence number applies, even if an earlier message is read again later."""
    with VerificationState.open(tmp_path / "state.db", identity="test") as state:
        versions = [
            (StreamSeq(number), Version("update", "a", b"%d" % number)) for number in (1, 2, 3)
        ]
        state.store(versions, VerificationProgress())
        state.store(versions[:1], VerificationProgress())
        assert state.match([("a", b"1"), ("a", b"3")]) == [False, True]
