"""`mnc tail --id` selects the messages of one document."""

import pytest
from tests.unit.commands.tail.messages import message

from mnc.commands.tail.filters import DocumentMessages
from mnc.config import load_settings
from mnc.encode.document_id import ids_written_as

_ENVIRON = {"MONGO_URI": "mongodb://127.0.0.1/test", "MONGO_WATCH_COLLECTIONS": "users"}


_CHANGED = b"""{"operationType": "update", "documentKey": {"_id": {"$oid": "%s"}}}""" % (b"0a" * 12)


def _of(written, **settings):
    subjects = load_settings({**_ENVIRON, **settings}).subjects_of("cs")
    return DocumentMessages(ids_written_as(written), subjects)


def test_tail_filters_by_document_id_on_the_server():
    """The subject filters contain the id, except for dead letters, whose subjects have none."""
    filters = _of("42").filters("users")
    with_bucket = "cs.users.*.s=3A42"  # the collection may have had a key-value bucket
    assert filters == ["cs.users.*.42", "cs.users.*.s:42", with_bucket, "cs_deadletter.users"]


def test_the_id_filter_matches_dead_letters_of_the_document():
    """The id is read from the event's original subject, in the `Mnc-Subject` header."""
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
def test_the_id_filter_works_if_subjects_contain_no_id(found):
    """If NATS_SUBJECT omits `{id}`, the id is read from the payload or from a header."""
    subject = "{stream}.{collection}.{operation}.all"
    assert _of("0a" * 12, NATS_SUBJECT=subject).has(found)
    assert not _of("0b" * 12, NATS_SUBJECT=subject).has(found)
