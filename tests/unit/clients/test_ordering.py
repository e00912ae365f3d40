"""A worker gives each message its order key, and notices if `order_by` finds none."""

import pytest
from generate.order_vectors import records
from mnc_client import WorkerState, make_change
from mnc_client.decoding import decode_event
from mnc_client.delivery import Delivery
from mnc_client.worker.calls import Calls
from mnc_client.worker.entry import Entry
from mnc_client.worker.ordering import Ordering
from nats.aio.msg import Msg


def _ordering(order_by):
    return Ordering("billing", order_by, Calls("billing", WorkerState()), is_raw=False)


def _entry(change):
    delivery = Delivery(change.message, change.message.headers, 1, 1, 0, 0)
    return Entry(delivery, change, "outbox", "outbox 1", 0, 0, 1)


@pytest.mark.parametrize("row", [*records()])
def test_a_message_gets_the_order_key_of_the_test_vectors(row):
    message = Msg(None, row["subject"], "", row["data"].encode(), row["headers"])
    entry = _entry(decode_event(message, message.data))
    order_by = (lambda it: it.document.get("order")) if row["has_order_by"] else None
    _ordering(order_by).set_key(entry, lacks_key=row["lacks_key"])
    found = "error" if entry.order_error else entry.order_key if entry.key else "barrier"
    assert found == row["outcome"]


@pytest.mark.parametrize(
    ("operation", "first_key", "warnings"),
    [("insert", "", 1), ("insert", "a", 0), ("delete", "", 0)],
)
def test_order_by_warns_once_if_no_document_has_had_a_key(operation, first_key, warnings, caplog):
    ordering = _ordering(lambda it: it.headers["key"])
    for key in [first_key, *[""] * 20]:
        change = make_change(operation, {"_id": 1}, headers={"key": key})
        ordering.set_key(_entry(change), lacks_key=False)
    assert caplog.text.count("has found no key") == warnings


def test_a_wrapped_async_order_by_fails_instead_of_giving_each_change_its_own_key():
    async def look_up(change):
        return change.id

    entry = _entry(make_change("insert", {"_id": 1}))
    _ordering(lambda change: look_up(change)).set_key(entry, lacks_key=False)  # noqa: PLW0108
    assert "without `async`" in str(entry.order_error)
