"""The estimate of nats-server's memory for subjects."""

from mnc.check.subject_memory import SubjectMemory, estimate
from mnc.config import Settings
from mnc.model import Namespace

_WITHOUT_ID = "{stream}.{collection}.{operation}.all"
_USERS, _CLICKS = Namespace("shop", "users"), Namespace("shop", "clicks")


def _settings(**others):
    return Settings(
        mongo_uri="mongodb://127.0.0.1/shop", mongo_watch_collections="users,clicks", **others
    )


def _estimate(counts, **settings):
    counts = {Namespace("shop", name): count for name, count in counts.items()}
    return estimate(_settings(**settings), [_USERS, _CLICKS], counts)


def test_many_documents_get_a_warning_with_the_memory_and_a_remedy():
    """Otherwise nats-server runs out of memory in the middle of the first snapshot."""
    found = _estimate({"users": 1_000, "clicks": 50_000_000})
    assert found.level == "warning"
    assert "50,001,000 subjects, which take 11.18 GiB to 31.67 GiB" in found.found
    assert "the most are in clicks, users" in found.found
    assert _WITHOUT_ID in found.remedy


def test_the_keys_of_a_bucket_are_subjects_too():
    counts = {"users": 1_000_000, "clicks": 0}
    assert _estimate(counts).level == "ok"
    bucket = {"nats_kv_bucket": "{collection}", "nats_payload": "document"}
    found = _estimate(counts, mongo_snapshot="when_needed", **bucket)
    assert (found.level, "2,000,000 subjects" in found.found) == ("warning", True)
    assert "NATS_KV_BUCKET needs {id}" in found.remedy


def test_a_collection_that_was_not_counted_is_not_taken_for_empty():
    denied, late = _estimate({"users": 5, "clicks": None}), _estimate({"users": 5})
    assert (denied.level, late.level) == ("unknown", "unknown")
    assert "lacks the privilege to count clicks" in denied.found
    assert "--timeout" in late.remedy
    assert _estimate({"users": 10**7, "clicks": None}).level == "warning"


def test_without_ids_in_subjects_nothing_has_to_be_counted():
    assert SubjectMemory(_settings(nats_subject=_WITHOUT_ID), [_USERS]).finding().level == "ok"
