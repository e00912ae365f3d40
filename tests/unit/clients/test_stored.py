"""A change can be stored as JSON, and handled later by any of the clients."""

import json
from datetime import UTC, datetime

import pytest
from bson import Decimal128, ObjectId
from generate.change_vectors import lines
from generate.stored_vectors import records
from mnc_client import make_change, restore_change
from mnc_client.change import _warn_of_plain_payload


@pytest.mark.parametrize("vector", [*records()])
def test_a_stored_change_is_restored_and_stored_again_unchanged(vector):
    change = restore_change(vector["stored"])
    stored = json.loads(change.to_json())
    assert {"stored": stored, "document": change.document, "headers": change.headers} == vector


@pytest.mark.parametrize("vector", [*lines()])
def test_a_line_of_tail_is_restored_with_the_arrays_that_its_update_has_shortened(vector):
    change = restore_change(vector["line"])
    assert vector == {
        "line": vector["line"],
        "action": change.action,
        "key": change.key,
        "sequence": change.sequence,
        "id": change.change_id,
        "payload": change.payload.decode(),
        "truncated": change.truncated_arrays,
    }


def test_a_restored_change_has_its_id_and_its_bson_types():
    document = {"_id": ObjectId(), "at": datetime(2026, 1, 1, tzinfo=UTC), "sum": Decimal128("1.0")}
    change = make_change("insert", document, headers={"Type": "100%25"})
    restored = restore_change(change.to_json())
    assert (restored.change_id, restored.bson_document) == (change.change_id, document)
    assert restored.headers == {"Type": "100%25"}
    with pytest.raises(ValueError, match="not a stored change"):
        restore_change(change.payload)


def test_reading_what_a_plain_document_lacks_warns_once(caplog):
    """A mailer that looks at `updated_fields` would otherwise fall silent without a trace."""
    _warn_of_plain_payload.cache_clear()
    for stored in (it["stored"] for it in records()):
        assert restore_change(stored).updated_fields is None
        assert caplog.text.count("NATS_PAYLOAD") == ("ce-type" in stored["message"]["headers"])
