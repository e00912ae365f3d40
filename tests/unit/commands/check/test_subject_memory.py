"""The estimate of nats-server's memory for subjects."""

from mnc.commands.check.subject_memory import SubjectMemory, estimate
from mnc.config import Settings
from mnc.model import Namespace

_WITHOUT_ID = "{stream}.{collection}.{operation}.all"
_USERS, _CLICKS = Namespace("shop", "users"), Namespace("shop", "clicks")
_BUCKETS = {
    "nats_kv_bucket": "{collection}",
    "nats_payload": "document",
    "mongo_snapshot": "when_needed",
}


def _settings(**others):
    return Settings(
        mongo_uri="mongodb://127.0.0.1/shop", mongo_watch_collections="users,clicks", **others
    )


def _estimate(counts, **settings):
    counts = {Namespace("shop", name): count for name, count in counts.items()}
    return estimate(_settings(**settings), [_USERS, _CLICKS], counts)


def test_check_warns_about_the_memory_that_millions_of_subjects_need():
    """With one subject per document, nats-server may run out of memory during a snapshot."""
    found = _estimate({"users": 1_000, "clicks": 50_000_000})
    assert found.level == "warning"
    assert "50,001,000 subjects, which take 11.18 GiB to 31.67 GiB" in found.found
    assert "the most are in clicks, users" in found.found
    assert _WITHOUT_ID in found.remedy


def test_the_memory_estimate_counts_key_value_bucket_keys_as_subjects():
    """`mnc check` estimates nats-server's memory use from the number of distinct subjects.

    If a collection is also mirrored into a key-value bucket, each document has two subjects: one in
    the stream and one in the bucket.
    """
    counts = {"users": 1_000_000, "clicks": 0}
    assert _estimate(counts).level == "ok"
    found = _estimate(counts, **_BUCKETS)
    assert (found.level, "2,000,000 subjects" in found.found) == ("warning", True)
    assert "NATS_KV_BUCKET needs {id}" in found.remedy


def test_the_deleted_keys_of_a_bucket_count_and_the_remedy_is_its_purge():
    """A small collection of sessions leaves millions of them."""
    counts = {_USERS: 1_000, _CLICKS: 0}
    deleted = {_USERS: 10, _CLICKS: 3_000_000}
    found = estimate(_settings(**_BUCKETS), [*counts], counts, deleted=deleted)
    assert found.level == "warning"
    assert "1,000 documents and 3,000,010 deleted keys in buckets make 3,002,010" in found.found
    assert "`nats stream purge KV_clicks`" in found.remedy


def test_the_bucket_of_a_dropped_collection_counts_but_that_of_an_unwatched_one_does_not():
    keys = {_CLICKS: 7, Namespace("shop", "unwatched"): 100}
    found = SubjectMemory(_settings(**_BUCKETS), []).finding(keys)
    assert "0 documents and 5 deleted keys" in found.found


def test_a_collection_whose_documents_could_not_be_counted_is_not_assumed_empty():
    """`mnc check` estimates nats-server's memory use from document counts, at one subject each.

    If a count is denied or times out, the result is `unknown` instead of `ok`. The result is a
    warning if the other collections alone already have too many documents.
    """
    denied, late = _estimate({"users": 5, "clicks": None}), _estimate({"users": 5})
    assert (denied.level, late.level) == ("unknown", "unknown")
    assert "lacks the privilege to count clicks" in denied.found
    assert "--timeout" in late.remedy
    assert _estimate({"users": 10**7, "clicks": None}).level == "warning"


def test_the_memory_check_passes_if_subjects_contain_no_document_id():
    """`mnc check` warns if one subject per document would take too much of nats-server's memory.

    If NATS_SUBJECT has no `{id}`, the number of subjects doesn't grow with the number of documents.
    """
    assert SubjectMemory(_settings(nats_subject=_WITHOUT_ID), [_USERS]).finding({}).level == "ok"
