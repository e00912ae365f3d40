"""A task receives what a thread puts into a mailbox."""

import os
from contextlib import closing

import pytest
import trio

from mnc.support.concurrency.mailbox import Mailbox


async def test_items_from_a_thread_arrive_once_and_in_order():
    """A `Mailbox` is a queue that passes items from a thread to a trio task."""
    with closing(Mailbox()) as mailbox, trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, lambda: [*map(mailbox.put, range(300))])
            assert [await mailbox.get() for _ in range(300)] == list(range(300))


async def test_a_cancelled_get_leaves_the_item_in_the_mailbox():
    """A `Mailbox` passes items from a thread to a trio task. Cancelling the task loses no item."""
    with closing(Mailbox()) as mailbox, trio.fail_after(10):
        mailbox.put("reply")
        with trio.move_on_after(0) as scope:
            await mailbox.get()
        assert scope.cancelled_caught
        assert await mailbox.get() == "reply"


async def test_put_after_close_does_not_write_to_a_reused_file_descriptor():
    """A `Mailbox` is a queue whose `put()` wakes the receiving trio task by writing to a pipe.

    Once that pipe is closed, an unrelated file or socket may get the same descriptor number, and a
    late `put()` must not write to it.
    """
    mailbox = Mailbox()
    mailbox.close()
    readable, writable = os.pipe2(os.O_NONBLOCK)
    try:
        mailbox.put("reply")
        with pytest.raises(BlockingIOError):
            os.read(readable, 1)
    finally:
        os.close(readable)
        os.close(writable)
