"""Simulate a slow or full disk for a server.

`_intercept_writes` starts the server. Before each of its writes and syncs, the kernel then asks a
thread here, which answers one call at a time, after a delay. This needs Linux 5.5 or newer on
x86-64 or ARM, but no special privileges.
"""

import errno
import fcntl
import os
import select
import shlex
import socket
import struct
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_INTERCEPT_WRITES = Path(__file__).with_name("_intercept_writes.py")

_NOTIFICATION_BYTES = 80
"""struct seccomp_notif: an id of 64 bits comes first."""

_QUESTION = struct.Struct("Q8xi")
"""Its first fields: id, process, flags, and the call's number."""

_SYNCS = frozenset({74, 75, 82, 83})
"""The numbers of fsync and fdatasync on x86-64 and on ARM. The filter reports no other call with
one of these numbers."""

_ANSWER = struct.Struct("QqiI")
"""struct seccomp_notif_resp: id, value, error, flags."""

_GO_ON = 1
"""SECCOMP_USER_NOTIF_FLAG_CONTINUE."""

_LOOK_MS = 100
"""How often the thread checks whether it should end."""


def _ioctl_number(number, size):
    """Return the number of a request that reads and writes `size` bytes: `_IOWR('!', ...)`."""
    return 3 << 30 | size << 16 | ord("!") << 8 | number


_RECEIVE = _ioctl_number(0, _NOTIFICATION_BYTES)
_SEND = _ioctl_number(1, _ANSWER.size)


class SlowDisk:
    """The disk of all servers that `program` starts. `writes` counts all calls, with `syncs`."""

    def __init__(self, folder, program):
        self.writes = 0
        self.syncs = 0
        self.program = folder / program.name
        """A script that runs the server's program with this disk."""
        self.is_full = False
        """Whether writes fail because the disk is full."""
        self._delay_s = 0.0
        self._changed = threading.Event()
        self._ended = False
        path = folder / "disk"
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.bind(str(path))
        self._socket.listen()
        command = shlex.join(
            [sys.executable, "-I", "-S", str(_INTERCEPT_WRITES), str(path), str(program)]
        )
        self.program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        self.program.chmod(0o700)

    def set_delay(self, delay_s):
        """Set how long each write takes, including the one that is waiting now."""
        self._delay_s = delay_s
        self._changed.set()

    def end(self):
        """Make `serve` return. Call it when the servers have ended."""
        self._ended = True
        self.set_delay(0)

    def serve(self):
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        with self._socket, ExitStack() as listeners:
            while not self._ended:
                for fd, event in poll.poll(_LOOK_MS):
                    if fd == self._socket.fileno():
                        listener = self._accept()
                        listeners.callback(os.close, listener)
                        poll.register(listener, select.POLLIN)
                    elif event & select.POLLHUP:  # the server has ended
                        poll.unregister(fd)
                    else:
                        self._let_one(fd)

    def _accept(self):
        connection, _ = self._socket.accept()
        with connection:
            _, (listener,), _, _ = socket.recv_fds(connection, 1, 1)
        return listener

    def _let_one(self, listener):
        notification = bytearray(_NOTIFICATION_BYTES)
        with suppress(FileNotFoundError):  # the server was killed, or a signal repeats the call
            fcntl.ioctl(listener, _RECEIVE, notification)
            self._wait()
            number, call = _QUESTION.unpack_from(notification)
            fails = self.is_full and call not in _SYNCS
            answer = (0, -errno.ENOSPC, 0) if fails else (0, 0, _GO_ON)
            fcntl.ioctl(listener, _SEND, _ANSWER.pack(number, *answer))
            self.writes += 1
            self.syncs += call in _SYNCS

    def _wait(self):
        self._changed.clear()
        while self._changed.wait(self._delay_s):
            self._changed.clear()


@contextmanager
def slow_disk(folder, program):
    """Simulate a disk for servers that run `program`. Stop them before the block ends."""
    disk = SlowDisk(folder, program)
    thread = threading.Thread(target=disk.serve, name="slow disk")
    thread.start()
    try:
        yield disk
    finally:
        disk.end()
        thread.join()
