"""The test kit: the pytest fixture `mnc` runs the connector on its own MongoDB and NATS.

Enable it in the project's top-level conftest.py:

    pytest_plugins = ["mnc_client.pytest_plugin"]

Each pytest process starts `mnc up --for-tests` once, and resets it before each test that uses
the fixture. That process stops when its standard input closes, so even a killed test run leaves
nothing behind.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sysconfig
import tempfile
import threading
from collections.abc import Awaitable, Generator, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

import pytest

_NOT_INSTALLED = (
    "the command `mnc` isn't on PATH; install it from a checkout of mnc with "
    "`pip install '../mnc[embedded]'`, or install a release's wheel with the extra `embedded`"
)


class _Done:
    def __await__(self) -> Generator[None, None, None]:
        yield from ()


class Mnc:
    """A running connector with its servers."""

    def __init__(self, process: "subprocess.Popen[str]", errors: IO[bytes]) -> None:
        self._process, self._errors = process, errors
        self._lock = threading.Lock()
        self._unread = 1
        """How many lines `mnc up` owes. A test's timeout may have interrupted the wait for one."""
        addresses = self._read()
        self.mongo_uri: str = addresses["mongo_uri"]
        self.nats_url: str = addresses["nats_url"]
        self.http_url: str = addresses["http_url"]
        self.stream: str = addresses["stream"]
        self.env: Mapping[str, str] = addresses["env"]
        """The variables with which other `mnc` commands reach these servers."""

    def wait(
        self, *workers: str, stream_only: bool = False, timeout_s: float = 30
    ) -> Awaitable[None]:
        """Wait until every change so far is published, and handled by `workers`, by default all.

        In an asynchronous test, await the result. In a plain test, the call itself blocks. After
        `timeout_s`, raises AssertionError, which says who is behind and why.
        """
        if workers and stream_only:
            raise ValueError("stream_only can't be combined with the names of workers")
        names = [*workers] if workers or stream_only else None
        return self._call({"do": "wait", "workers": names, "timeout_s": timeout_s})

    def reset(self) -> Awaitable[None]:
        """Delete all documents, events and consumers. Await the result as for `wait`.

        Collections keep their indexes and options. Stop the workers first.
        """
        return self._call({"do": "reset"})

    def _call(self, request: Mapping[str, object]) -> Awaitable[None]:
        with suppress(RuntimeError):
            asyncio.get_running_loop()
            return asyncio.to_thread(self._ask, request)  # the workers need the event loop
        self._ask(request)
        return _Done()

    def _ask(self, request: Mapping[str, object]) -> None:
        __tracebackhide__ = True
        assert self._process.stdin is not None  # noqa: S101 - it is a pipe
        with self._lock:
            self._unread += 1
            with suppress(BrokenPipeError):  # `_read` reports why
                print(json.dumps(request), file=self._process.stdin, flush=True)
            if error := self._read().get("error"):
                raise AssertionError(f"mnc: {error}")

    def _read(self) -> dict[str, Any]:
        """Return the answer to the last request."""
        assert self._process.stdout is not None  # noqa: S101 - it is a pipe
        while line := self._process.stdout.readline():
            self._unread -= 1
            if not self._unread:
                answer: dict[str, Any] = json.loads(line)
                return answer
        code = self._process.wait()
        self._errors.seek(0)
        said = self._errors.read().decode(errors="replace")[-4000:]
        raise RuntimeError(f"`mnc up` has exited with {code}:\n{said}")


@contextmanager
def start_mnc(config: str | Path = "mnc.toml", *, images: bool = False) -> Iterator[Mnc]:
    """Run the connector with the settings file `config` during the block.

    With `images`, it creates the collections with the pre- and post-images that the settings need.
    Otherwise that is left to the application, as in production. Raises RuntimeError if the command
    `mnc` is missing or fails.
    """
    # An editor may run pytest without activating its virtual environment.
    folders = [sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath)]
    if (program := shutil.which("mnc", path=os.pathsep.join(folders))) is None:
        raise RuntimeError(_NOT_INSTALLED)
    command = [program, "up", "--for-tests", "--config", str(config)]
    command += ["--create-collections"] * images
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(  # noqa: S603 - the caller's own program and file
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
        ) as process,
    ):
        try:
            yield Mnc(process, errors)
        finally:
            process.terminate()  # a forked child of the tests may keep the pipe open
            process.wait()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the options for `pyproject.toml` or `pytest.ini`."""
    parser.addini("mnc_config", "mnc's settings file, relative to the rootdir", default="mnc.toml")
    parser.addini("mnc_images", "let mnc enable pre- and post-images", "bool", default=False)


@pytest.fixture(scope="session")
def mnc_session(pytestconfig: pytest.Config) -> Iterator[Mnc]:
    """Yield the connector without resetting it, for fixtures that create collections or indexes."""
    config = pytestconfig.rootpath / pytestconfig.getini("mnc_config")
    with start_mnc(config, images=pytestconfig.getini("mnc_images")) as started:
        yield started


@pytest.fixture
def mnc(mnc_session: Mnc) -> Mnc:
    """Return the connector, without any documents, events or consumers."""
    mnc_session._ask({"do": "reset"})  # noqa: SLF001 - blocks even if an event loop runs
    return mnc_session
