"""Start `mnc` without importing it each time, which takes most of the CPU of a short run.

A fork server imports everything once, and forks for each start. The new process behaves like any
other: it can be killed and frozen, has its own environment, and exits as `mnc` does. The test's
process adopts it as a subreaper, so that it can wait for its exit. That only works on Linux.

Run as a program, this file is the fork server.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import random
import select
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pkgutil import resolve_name
from tempfile import TemporaryFile

CONSTANTS = "TEST_CONSTANTS"
"""The variable with constants of `mnc` to replace, as JSON; see `tests.support.timers`."""

_LIBC = ctypes.CDLL(None, use_errno=True)

_PIDFD_OPEN = 434
"""A system call of Linux. Pythons built for an old glibc, such as conda's, lack `os.pidfd_open`."""

_SET_CHILD_SUBREAPER = 36
"""An option of prctl, from linux/prctl.h."""

_IMPORTED = ("serve", "check", "pause", "status", "tail")
"""The commands that run most often."""


class ForkedProcess:
    """A run of `mnc`, with those methods of `subprocess.Popen` that tests need."""

    def __init__(self, arguments, *, env, output, errors):
        """`output` and `errors` are file descriptors."""
        asking = _server(env.get("PYTHONPATH") or os.environ.get("PYTHONPATH"))
        request = json.dumps({"arguments": arguments, "env": dict(env)}).encode()
        socket.send_fds(asking, [len(request).to_bytes(4, "big")], [output, errors])
        asking.sendall(request)
        self.pid = int.from_bytes(asking.recv(4), "big")
        self.returncode = None

    def poll(self):
        """Return the exit code, or None while it runs."""
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout=None):
        """Wait for the process to exit, and return its code. Raises subprocess.TimeoutExpired."""
        if self.poll() is None:
            ended = _LIBC.syscall(_PIDFD_OPEN, self.pid, 0)
            assert ended >= 0, f"pidfd_open: {os.strerror(ctypes.get_errno())}"
            try:
                select.select([ended], [], [], timeout)
            finally:
                os.close(ended)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired("mnc", timeout or 0)
        return code

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


class PipedProcess(ForkedProcess):
    """A run whose output comes through pipes, like that of `Popen` with `text=True`."""

    def __init__(self, *arguments, env):
        pipes = [os.pipe(), os.pipe()]
        super().__init__(arguments, env=env, output=pipes[0][1], errors=pipes[1][1])
        for _, writing in pipes:
            os.close(writing)
        self.stdout, self.stderr = (open(reading) for reading, _ in pipes)  # noqa: PTH123, SIM115

    def close(self):
        self.kill()
        self.wait()
        self.stdout.close()
        self.stderr.close()


def run_mnc(*arguments, env, timeout_s=60):
    """Run an `mnc` command to completion, with PATH and `env` as its environment.

    Its output is searched for leaks.
    """
    environ = {"PATH": os.environ["PATH"], **env}
    with (
        TemporaryFile("w+", encoding="utf-8") as out,
        TemporaryFile("w+", encoding="utf-8") as errors,
    ):
        process = ForkedProcess(arguments, env=environ, output=out.fileno(), errors=errors.fileno())
        try:
            code = process.wait(timeout_s)
        finally:
            process.kill()
        out.seek(0)
        errors.seek(0)
        texts = out.read(), errors.read()
    _check_leaks(arguments, env, *texts)
    return subprocess.CompletedProcess(arguments, code, *texts)


def _check_leaks(arguments, env, output, errors):
    from tests.support.leaks import leaks_in  # noqa: PLC0415 - the server runs this file without `tests`

    prints_documents = bool(
        {"tail", "preview", "verify", "dead-letters", "up", "workers"} & {*arguments[:1]}
    )
    leaks = leaks_in(output, env, may_show_documents=prints_documents) + leaks_in(errors, env)
    assert not leaks, leaks


@cache
def _server(python_path):
    """Start the fork server, which exits with this process; return the socket to it.

    `python_path` may point to another version of `mnc`.
    """
    _LIBC.prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    here, there = socket.socketpair()
    with there:
        server = subprocess.Popen(
            [sys.executable, "-P", __file__, str(there.fileno())],
            stdin=subprocess.DEVNULL,
            pass_fds=[there.fileno()],
            env=os.environ | ({"PYTHONPATH": python_path} if python_path else {}),
        )
    atexit.register(server.wait)
    atexit.register(here.close)  # runs first, and makes the server exit
    return here


def _serve(asked):
    """Fork for each request, until the test's process has exited."""
    from mnc.__main__ import main  # noqa: PLC0415

    for name in _IMPORTED:
        with suppress(ModuleNotFoundError):  # an earlier version lacks some
            importlib.import_module(f"mnc.cli.{name}")
    gc.collect()
    gc.freeze()
    while True:
        size, outputs, _, _ = socket.recv_fds(asked, 4, 2)
        if not size:
            return
        request = b""
        while len(request) < int.from_bytes(size, "big"):
            request += asked.recv(65536)
        reading, writing = os.pipe()
        if os.fork() == 0:
            pid = os.fork()
            if pid:
                os.write(writing, pid.to_bytes(4, "big"))
                os._exit(0)  # so that the new process is adopted
            asked.close()
            os.close(reading)
            os.close(writing)
            _become(json.loads(request), outputs)
            main()
            return
        os.wait()
        asked.sendall(os.read(reading, 4))
        for descriptor in (reading, writing, *outputs):
            os.close(descriptor)


def _become(request, outputs):
    """Turn this fork into the requested process."""
    for number, output in enumerate(outputs, 1):
        os.dup2(output, number)
        os.close(output)
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115 - by line, as usual
    os.environ.clear()
    os.environ.update(request["env"])
    sys.argv = ["mnc", *request["arguments"]]
    random.seed()
    for path, value in json.loads(os.environ.pop(CONSTANTS, "{}")).items():
        owner, _, name = path.rpartition(".")
        with suppress(ImportError, AttributeError):  # another version may lack it
            object.__setattr__(resolve_name(f"mnc.{owner}"), name, value)  # even if it is frozen


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        _serve(socket.socket(fileno=int(sys.argv[1])))
