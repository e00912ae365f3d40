"""Pass items from a thread to a trio task in a single turn of the event loop.

Trio's own way in from a thread, `run_sync_soon`, wakes a system task, which then wakes the
receiver in the next turn. Here the receiver itself waits for a pipe, which has one byte per item.
"""

import os
from collections import deque
from threading import Lock
from typing import Generic, TypeVar

import trio

_Item = TypeVar("_Item")


class Mailbox(Generic[_Item]):
    """A queue for a few items, with one receiving task. Its owner has to close it."""

    def __init__(self) -> None:
        self._items = deque[_Item]()
        self._readable, self._writable = os.pipe()
        self._is_closed = False
        self._lock = Lock()
        """Keeps `put` from writing to a closed descriptor, whose number may be in use again."""

    def put(self, item: _Item) -> None:
        """Add an item, or discard it if the mailbox is closed. Any thread may call this."""
        with self._lock:
            if not self._is_closed:
                self._items.append(item)
                os.write(self._writable, b"\0")

    async def get(self) -> _Item:
        """Wait for the oldest item, and remove it.

        Cancellation: no item is removed.
        """
        await trio.lowlevel.wait_readable(self._readable)
        os.read(self._readable, 1)
        return self._items.popleft()

    def close(self) -> None:
        """Discard all items. Call it once, while no task waits in `get`."""
        with self._lock:
            self._is_closed = True
            self._items.clear()
            trio.lowlevel.notify_closing(self._readable)
            os.close(self._readable)
            os.close(self._writable)
