"""Start Python programs without repeating their imports, which take most of a short run's CPU.

A fork server imports everything once, and forks for each start. The new process behaves like any
other: it can be killed and frozen, has its own environment, and exits as usual. The test's
process adopts it as a subreaper, so that it can wait for its exit. That only works on Linux.

Run as a program, this file is a fork server: for `mnc`, or for `python` with a module or a script,
such as the Postgres sink or a worker.
"""

import atexit
import ctypes
import faulthandler
import gc
import importlib
import json
import os
import random
import runpy
import select
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryFile

CONSTANTS = "TEST_CONSTANTS"
"""The variable with constants of `mnc` to replace, as JSON; see `tests.support.timers`."""

_LIBC = ctypes.CDLL(None, use_errno=True)

_PIDFD_OPEN = 434
"""A system call of Linux. Pythons built for an old glibc, such as conda's, lack `os.pidfd_open`."""

_SET_CHILD_SUBREAPER = 36
"""An option of prctl, from linux/prctl.h."""

_COMMANDS = ("serve", "check", "pause", "status", "tail", "verify")

_IMPORTED = {
    "mnc": (
        *("mnc.__main__", "mnc.service.cluster_member"),
        *(f"mnc.commands.cli.{name}" for name in _COMMANDS),
    ),
    "python": ("nats", "psycopg", "wsproto"),
}
"""What each fork server imports. A script finds its own copy of the client, so that isn't here."""


class ForkedProcess:
    """A run of a program, with those methods of `subprocess.Popen` that tests need."""

    def __init__(self, arguments, *, env, output, errors, source=None, program="mnc"):
        """`source`, `output` and `errors` are the file descriptors of its standard streams."""
        self._program = program
        asking = _server(program, env.get("PYTHONPATH") or os.environ.get("PYTHONPATH"))
        request = json.dumps({"arguments": arguments, "env": dict(env)}).encode()
        streams = [output, errors] if source is None else [output, errors, source]
        socket.send_fds(asking, [len(request).to_bytes(4, "big")], streams)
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
            raise subprocess.TimeoutExpired(self._program, timeout or 0)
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


def start_program(command, *, env=os.environ, output, errors, source=None):
    """Fork `python -m module` and `python script.py`, and spawn any other command."""
    program, *arguments = map(str, command)
    if program == sys.executable and (arguments[0] == "-m" or arguments[0].endswith(".py")):
        return ForkedProcess(
            arguments, env=env, output=output, errors=errors, source=source, program="python"
        )
    stdin = subprocess.DEVNULL if source is None else source
    return subprocess.Popen(command, env=env, stdin=stdin, stdout=output, stderr=errors)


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
def _server(program, python_path):
    """Start the fork server, which exits with this process; return the socket to it.

    `python_path` may point to another version of `mnc`.
    """
    _LIBC.prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    here, there = socket.socketpair()
    with there:
        server = subprocess.Popen(
            [sys.executable, "-P", __file__, program, str(there.fileno())],
            stdin=subprocess.DEVNULL,
            pass_fds=[there.fileno()],
            env=os.environ | ({"PYTHONPATH": python_path} if python_path else {}),
        )
    atexit.register(server.wait)
    atexit.register(here.close)  # runs first, and makes the server exit
    return here


def _serve(program, asked):
    """Fork for each request, and return its arguments in the fork. Exit with the test's process."""
    for name in _IMPORTED[program]:
        with suppress(ModuleNotFoundError):  # an earlier version lacks some
            importlib.import_module(name)
    gc.collect()
    gc.freeze()
    while True:
        size, streams, _, _ = socket.recv_fds(asked, 4, 3)
        if not size:
            sys.exit()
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
            return _become(json.loads(request), streams)
        os.wait()
        asked.sendall(os.read(reading, 4))
        for descriptor in (reading, writing, *streams):
            os.close(descriptor)


def _become(request, streams):
    """Turn this fork into the requested process, and return its arguments."""
    for number, stream in zip((1, 2, 0), streams, strict=False):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115 - by line, as usual
    os.environ.clear()
    os.environ.update(request["env"])
    random.seed()
    faulthandler.enable()  # or a crash in C code would leave no trace
    return request["arguments"]


def _run_mnc(arguments):
    sys.argv = ["mnc", *arguments]
    for path, value in json.loads(os.environ.pop(CONSTANTS, "{}")).items():
        owner, _, name = path.rpartition(".")
        with suppress(ImportError, AttributeError):  # another version may lack it
            object.__setattr__(resolve_name(f"mnc.{owner}"), name, value)  # even if it is frozen
    resolve_name("mnc.__main__:main")()


def _run_python(arguments):
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        sys.path.insert(0, str(Path(sys.argv[0]).parent))
        runpy.run_path(sys.argv[0], run_name="__main__")


def _main(program, descriptor):
    try:
        arguments = _serve(program, socket.socket(fileno=int(descriptor)))
    except KeyboardInterrupt:
        return
    {"mnc": _run_mnc, "python": _run_python}[program](arguments)


if __name__ == "__main__":
    _main(*sys.argv[1:])
