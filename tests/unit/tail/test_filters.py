"""`mnc tail --id` selects the messages of one document."""

import pytest
from tests.unit.tail.messages import message

from mnc.config import load_settings
from mnc.encode.document_id import ids_written_as
from mnc.tail.filters import DocumentMessages

_ENVIRON = {"MONGO_URI": "mongodb://127.0.0.1/test", "MONGO_WATCH_COLLECTIONS": "users"}


_CHANGED = b"""{"operationType": "update", "documentKey": {"_id": {"$oid": "%s"}}}""" % (b"0a" * 12)


def _of(written, **settings):
    subjects = load_settings({**_ENVIRON, **settings}).subjects_of("cs")
    return DocumentMessages(ids_written_as(written), subjects)


def test_the_server_sends_little_else():
    """It selects by the id in the subject; only dead letters don't have one."""
    filters = _of("42").filters("users")
    with_bucket = "cs.users.*.s=3A42"  # the collection may have had one
    assert filters == ["cs.users.*.42", "cs.users.*.s:42", with_bucket, "cs_deadletter.users"]


def test_a_dead_letter_belongs_to_its_document():
    """The subject that the event would have had names the document."""
    lost = {"Mnc_Subject": "cs.users.update.42"}
    assert _of("42").has(message("cs_deadletter.users", **lost))
    assert not _of("43").has(message("cs_deadletter.users", **lost))


@pytest.mark.parametrize(
    "found",
    [
        message("cs.users.update.all", _CHANGED),
        message("cs.users.delete.all", ce_subject="0a" * 12),
    ],
)
def test_subjects_may_have_no_id(found):
    """With NATS_SUBJECT, the id is only in the payload or in a header."""
    subject = "{stream}.{collection}.{operation}.all"
    assert _of("0a" * 12, NATS_SUBJECT=subject).has(found)
    assert not _of("0b" * 12, NATS_SUBJECT=subject).has(found)
