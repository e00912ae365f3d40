"""Writes to standard output without blocking the event loop.

A pager or a slow pipe can block a write for as long as its reader likes, so a thread does the
writing. The thread bypasses Python's buffers, whose locks would keep the interpreter from exiting
if the thread never returns.
"""

import os
import select

import trio


class Output:
    """Writes text to a file descriptor. Not safe for two tasks at once."""

    def __init__(self, descriptor: int, *, encoding: str = "utf-8") -> None:
        self._descriptor = descriptor
        self._encoding = encoding
        self._hang_up = select.poll()
        self._hang_up.register(descriptor, 0)  # errors and hang-ups are always reported

    async def write(self, text: str) -> None:
        """Write `text`, and wait for the reader as long as it takes.

        Characters that the encoding lacks become `?`. Raises BrokenPipeError if the reader has
        closed the pipe, and OSError if the terminal is gone.

        Cancellation: returns at once; any part of the text may still be written.
        """
        data = text.encode(self._encoding, "replace")
        await trio.to_thread.run_sync(self._write_all, data, abandon_on_cancel=True)

    def check_reader(self) -> None:
        """Raise BrokenPipeError if the reader has closed the pipe, without waiting for a write."""
        if any(event & (select.POLLERR | select.POLLHUP) for _, event in self._hang_up.poll(0)):
            raise BrokenPipeError("the reader of standard output has closed it")

    def _write_all(self, data: bytes) -> None:
        left = memoryview(data)
        while left:
            left = left[os.write(self._descriptor, left) :]
