"""Give a change the key that the option `order_by` chooses."""

from collections.abc import Callable

from ..change import Change
from ..decoding import as_outbox_message
from .entry import Entry


def set_order_key(entry: Entry, order_by: Callable[[Change], object], *, is_raw: bool) -> None:
    """Call `order_by` for a document's change. `is_raw` is the option `accept_unreadable`."""
    if "Mnc-Payload" in entry.delivery.headers:
        entry.key = ""  # the payload isn't fetched yet, so only a barrier is safe
        return
    change = entry.change if is_raw or not entry.change.error else as_outbox_message(entry.change)
    try:
        key = order_by(change)
    except Exception as error:  # noqa: BLE001 - the change fails, not the worker
        entry.order_error = error
        return
    if isinstance(key, float) and key.is_integer():  # MongoDB treats 7.0 and 7 as equal
        key = int(key)
    entry.order_key = "" if key in (None, "") else f"${key}"  # no collection's name has a $
