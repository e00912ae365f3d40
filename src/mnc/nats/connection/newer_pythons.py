"""Import trio-asyncio, with the patches that it needs on Python 3.14 and 3.15.

Up to Python 3.13, trio-asyncio is left unchanged. Always import trio-asyncio from here, and remove
this module once trio-asyncio has a release for these versions.
"""

import asyncio
import sys
import warnings
from collections.abc import Callable
from contextvars import Context
from typing import Any

__all__ = ["trio_asyncio"]

if sys.version_info < (3, 14):
    import trio_asyncio
else:
    from asyncio.events import _BaseDefaultEventLoopPolicy, _set_running_loop

    # trio-asyncio subclasses these two. asyncio has renamed the first and removed the second, which
    # only watched child processes.
    package: Any = asyncio
    package.events.BaseDefaultEventLoopPolicy = _BaseDefaultEventLoopPolicy
    package.AbstractChildWatcher = object
    try:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            import trio_asyncio
    finally:
        del package.events.BaseDefaultEventLoopPolicy, package.AbstractChildWatcher

    class _Handle(asyncio.Handle):
        """A callback that sets its loop as the thread's running loop while it runs.

        Since Python 3.14, a task fails unless its loop is the running one. trio-asyncio replaces
        the functions that return the running loop, but tasks bypass those functions.
        """

        __slots__ = ()
        _loop: asyncio.AbstractEventLoop

        def _run(self) -> None:
            # For one callback at a time, because a thread may have several of these loops.
            _set_running_loop(self._loop)
            try:
                super()._run()
            finally:
                _set_running_loop(None)

    def _call_soon(
        self: Any, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Queue a callback like the original `call_soon`, which runs every step of a task."""
        self._check_callback(callback, "call_soon")
        handle: asyncio.Handle = self._queue_handle(_Handle(callback, args, self, context))
        return handle

    trio_asyncio.TrioEventLoop.call_soon = _call_soon

if sys.version_info >= (3, 15):
    from trio_asyncio._sync import SyncTrioEventLoop  # what `asyncio.run` gets from now on

    def _ignoring_context(add: Callable[..., object]) -> Callable[..., object]:
        """Wrap a method that registers a socket's callback, to accept the transport's `context`.

        As in earlier versions of Python, the callback runs in a copy of the caller's context.
        """

        def wrapper(*args: object, context: Context | None = None) -> object:  # noqa: ARG001
            return add(*args)

        return wrapper

    for _loop in (trio_asyncio.TrioEventLoop, SyncTrioEventLoop):
        _loop._add_reader = _ignoring_context(_loop._add_reader)  # noqa: SLF001
        _loop._add_writer = _ignoring_context(_loop._add_writer)  # noqa: SLF001
