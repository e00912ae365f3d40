"""A worker gives each message its order key, and notices if `order_by` finds none."""

import pytest
from generate.order_vectors import records
from mnc_client import make_change
from mnc_client.decoding import decode_event
from mnc_client.delivery import Delivery
from mnc_client.worker.entry import Entry
from mnc_client.worker.ordering import Ordering
from nats.aio.msg import Msg


def _entry(change):
    delivery = Delivery(change.message, change.message.headers, 1, 1, 0, 0)
    return Entry(delivery, change, "outbox", "outbox 1", 0, 0, 1)


@pytest.mark.parametrize("row", [*records()])
def test_a_message_gets_the_order_key_of_the_test_vectors(row):
    message = Msg(None, row["subject"], "", row["data"].encode(), row["headers"])
    entry = _entry(decode_event(message, message.data))
    order_by = (lambda it: it.document.get("order")) if row["has_order_by"] else None
    Ordering("billing", order_by, is_raw=False).set_key(entry, lacks_key=row["lacks_key"])
    found = "error" if entry.order_error else entry.order_key if entry.key else "barrier"
    assert found == row["outcome"]


@pytest.mark.parametrize(
    ("operation", "first_key", "warnings"),
    [("insert", "", 1), ("insert", "a", 0), ("delete", "", 0)],
)
def test_order_by_warns_once_if_no_document_has_had_a_key(operation, first_key, warnings, caplog):
    ordering = Ordering("billing", lambda it: it.headers["key"], is_raw=False)
    for key in [first_key, *[""] * 20]:
        change = make_change(operation, {"_id": 1}, headers={"key": key})
        ordering.set_key(_entry(change), lacks_key=False)
    assert caplog.text.count("has found no key") == warnings
