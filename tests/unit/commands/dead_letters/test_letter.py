"""A dead letter names the document that `mnc dead-letters retry` publishes."""

from datetime import datetime

import pytest
from bson import ObjectId

from mnc.commands.dead_letters.letter import document_of
from mnc.encode.dead_letter import dead_letter
from mnc.encode.event import Encoder
from mnc.encode.headers import decode_headers
from mnc.encode.payloads import payload_writer
from mnc.encode.subject import StreamSubjects, SubjectTemplate
from mnc.errors import NatsRefusedError
from mnc.model import StreamSeq
from mnc.nats.connection.stream_api import StreamMessage

_READ = StreamSubjects("cs").read

_ALL = SubjectTemplate("{stream}.{collection}.{operation}.all")
_READ_ALL = StreamSubjects("cs", [_ALL], lambda _: _ALL).read

_ID = ObjectId("65f0c0ffee65f0c0ffee65f0")


def _change(operation="update", document_id=_ID, **fields):
    return {
        "_id": {"_data": "8265E1CA480000000B"},
        "operationType": operation,
        "wallTime": datetime(2024, 3, 1),  # noqa: DTZ001 - as bson decodes it
        "ns": {"db": "shop", "coll": "users"},
        **({} if document_id is None else {"documentKey": {"_id": document_id}}),
        "fullDocument": {"_id": document_id, **fields},
    }


def _message(event):
    return StreamMessage(
        subject=event.subject,
        stream_seq=StreamSeq(1),
        stored_at_s=0,
        headers=decode_headers(event.headers),
        payload=event.payload,
    )


def _refused(event):
    """Return the dead letter that replaces an event that NATS has rejected."""
    return _message(dead_letter(event, NatsRefusedError(""), subject="cs_deadletter.users"))


@pytest.mark.parametrize("operation", ["insert", "update", "replace", "delete", "read"])
@pytest.mark.parametrize("form", ["event", "document", "debezium"])
def test_the_dead_letter_of_an_oversized_event_identifies_its_document(operation, form):
    """An event that is too large for NATS is replaced by a dead letter with a shortened payload.

    Retrying the dead letter needs the document's `_id`. The shortened payload keeps the `_id` in
    every NATS_PAYLOAD format, in case the subject has none.
    """
    write = payload_writer(form, stream="cs")
    event = Encoder(stream="cs", write=write, has_cloud_event_headers=form != "event").encode(
        _change(operation, text="x" * 5000, fullDocumentBeforeChange={}), "users"
    )
    message = _refused(event.replace(payload=event.short_payload))
    if message.payload:  # with NATS_PAYLOAD=document, a delete has no payload
        assert document_of(message, _READ_ALL) == ("users", _ID)
    assert document_of(message, _READ) == ("users", _ID)


def test_a_user_field_named_document_key_is_not_mistaken_for_the_document_id():
    """`mnc` normally reads a dead letter's document id from the `documentKey` field of its payload.

    With NATS_PAYLOAD=document, the payload is the user's document, which may have an unrelated
    field of that name.
    """
    event = Encoder(
        stream="cs", write=payload_writer("document", stream="cs"), has_cloud_event_headers=True
    ).encode(_change(documentKey={"_id": "another"}), "users")
    assert document_of(_refused(event), _READ) == ("users", _ID)


@pytest.mark.parametrize(
    "template",
    [
        "{stream}.{collection}.{partition:8}.{operation}.{id}",
        "{stream}.{operation}.{collection}.{id}",
    ],
)
def test_a_dead_letter_still_identifies_its_document_after_the_subject_template_changes(template):
    """After NATS_SUBJECT changes, the original subject of a dead-lettered event can't be parsed.

    The collection then comes from the subject `cs_deadletter.<collection>`, and the document's
    `_id` from the payload.
    """
    message = _refused(Encoder(stream="cs").encode(_change(), "users"))
    template = SubjectTemplate(template)
    read = StreamSubjects("cs", [template], lambda _: template).read
    assert document_of(message, read) == ("users", _ID)


@pytest.mark.parametrize("document_id", ["x" * 5000, object()])
def test_looking_up_the_document_of_a_dead_letter_without_an_id_raises_an_error(document_id):
    """A dead letter omits the document's `_id` if the `_id` is too long or can't be encoded.

    Retrying that dead letter must fail, instead of using the document whose `_id` is null.
    """
    encoder = Encoder(stream="cs")
    change = _change(document_id=document_id)
    event = encoder.encode_or_dead_letter(change, "users")
    message = _message(event) if event.dead_letter else _refused(event)
    message = message._replace(payload=event.short_payload or message.payload)
    with pytest.raises(ValueError, match="_id is unknown; update the document"):
        document_of(message, _READ)


@pytest.mark.parametrize("operation", ["drop", "rename", "dropDatabase", "snapshotEnd"])
def test_the_dead_letter_of_a_collection_level_event_identifies_no_document(operation):
    """A drop or rename must not be mistaken for a change to the document whose `_id` is null."""
    change = _change(operation, document_id=None)
    event = Encoder(stream="cs").encode(change, "users")
    with pytest.raises(ValueError, match=f"{operation} is not an event of a document"):
        document_of(_refused(event), _READ)
