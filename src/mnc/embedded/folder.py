"""The folder with the data of `mnc up`, which one process uses at a time, and which it upgrades.

MongoDB opens data of an earlier release only after the release before its own has. Each release
marks the data, and earlier ones can't open it from then on. An upgrade that is interrupted goes on
at the next start.
"""

import fcntl
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pymongo import MongoClient

from mnc.embedded.programs import RELEASES, find_mongod, install
from mnc.embedded.servers import MongodProcess, ServerFailedError, start_mongod
from mnc.errors import ConfigError, MncError

_OPTION = "--data-dir"
_LOCK = "mnc.lock"
"""Locked while the folder is in use. Its presence shows that `mnc up` created the folder."""


class FolderInUseError(MncError, kind="folder_in_use"):
    """Another `mnc up` uses the data folder."""


class DataFolder:
    """The paths in a data folder."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.mongod_dir = path / "mongod"
        self.nats_dir = path / "nats-server"
        self.log_path = path / "mnc.log"
        """The connector's log, unless it is written to the terminal."""


@contextmanager
def open_data_folder(path: Path, *, reset: bool) -> Iterator[DataFolder]:
    """Lock the folder at `path` until the block ends, and create it if it is missing.

    `reset` removes its data. Raises ConfigError if the folder can't be used or contains files that
    `mnc up` didn't write, and FolderInUseError if another process uses it.
    """
    folder = DataFolder(path.absolute())
    try:
        folder.path.mkdir(parents=True, exist_ok=True)
        if any(folder.path.iterdir()) and not (folder.path / _LOCK).is_file():
            raise ConfigError(
                _OPTION,
                f"{folder.path} contains files that `mnc up` didn't create",
                remedy="choose another folder, which needn't exist",
            )
        lock = os.open(folder.path / _LOCK, os.O_RDWR | os.O_CREAT, 0o644)
    except OSError as error:
        raise ConfigError(_OPTION, f"can't use {folder.path}: {error.strerror}") from error
    try:
        _acquire(lock, folder.path)
        if reset:
            for data_dir in (folder.mongod_dir, folder.nats_dir):
                if data_dir.exists():
                    shutil.rmtree(data_dir)
            folder.log_path.unlink(missing_ok=True)
        (folder.path / ".gitignore").write_text("*\n")
        yield folder
    finally:
        os.close(lock)  # releases the lock


def _acquire(lock: int, path: Path) -> None:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        owner = os.pread(lock, 32, 0).decode(errors="replace").strip()
        raise FolderInUseError(
            f"another `mnc up` (process {owner}) uses {path}",
            remedy=f"stop it, or choose another folder with {_OPTION}",
        ) from error
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)


_REFUSAL = re.compile(r'featureCompatibilityVersion\\", version: \\"(\d+\.\d+)')
"""What mongod logs about data that it can't open: the release that it is marked with."""


class UpgradeError(MncError, kind="mongodb_upgrade"):
    """MongoDB can't open the data in a folder, which stays as it is."""

    def __init__(self, data_dir: Path, problem: str, *, remedy: str) -> None:
        super().__init__(
            f"the data in {data_dir} is of MongoDB {problem}",
            remedy=f"{remedy}, or choose another folder with --data-dir",
        )


def start_upgraded(data_dir: Path, *, port: int) -> MongodProcess:
    """Start the program of `find_mongod` on `data_dir`, and bring older data to its release.

    Raises UpgradeError, ServerNotFoundError and ServerFailedError.
    """
    server, before, after = _start(data_dir, port=port, program=find_mongod())
    if before != after:
        sys.stderr.write(
            f"mnc: upgraded the data in {data_dir} from MongoDB {before} to {after}; an earlier "
            f"version of mnc opens it only with mongod {after} on PATH\n"
        )
    return server


def _start(data_dir: Path, *, port: int, program: Path) -> tuple[MongodProcess, str, str]:
    """Start a program; return it with the releases that the data was of, and is of now."""
    refused = None
    try:
        server = start_mongod(data_dir, port=port, program=program)
    except ServerFailedError as error:
        refused = _REFUSAL.search(error.log_text)
        if refused is None:
            raise
        _open_with_release_before(program, data_dir, refused[1], port=port)
        server = start_mongod(data_dir, port=port, program=program)
    marked, release = _mark(server)
    return server, refused[1] if refused else marked, release


def _open_with_release_before(program: Path, data_dir: Path, data: str, *, port: int) -> None:
    """Bring data of the release `data` to the one before that of `program`."""
    version = subprocess.check_output([program, "--version"], text=True)  # noqa: S603 - it is mongod
    release = _release(version.partition("version v")[2])
    earlier = [it for it in RELEASES if _number(it) < _number(release)]
    if not earlier or _number(data) > _number(release):
        raise UpgradeError(
            data_dir,
            f"{data}, which {program} can't open, because it is {release}",
            remedy=f"put mongod {data} or newer on PATH",
        )
    try:
        between = install(earlier[-1]) / "bin" / "mongod"
        server, _, _ = _start(data_dir, port=port, program=between)
    except UpgradeError:
        raise
    except MncError as error:
        raise UpgradeError(
            data_dir,
            f"{data}, and {release} opens it only after {earlier[-1]}, but {error.message}",
            remedy=f"try again with a network, or once with mongod {earlier[-1]} on PATH",
        ) from error
    server.stop()


def _mark(server: MongodProcess) -> tuple[str, str]:
    """Mark the data with the server's release; return the release before and now."""
    problem = "the data can't be upgraded"
    with server.killed_after_error(problem), MongoClient[dict[str, Any]](server.uri) as client:
        run = client.admin.command
        mark = run("getParameter", featureCompatibilityVersion=1)["featureCompatibilityVersion"]
        release = _release(run("buildInfo")["version"])
        if mark != {"version": release}:  # an interrupted upgrade has left other fields
            run("setFeatureCompatibilityVersion", release, confirm=True)
    return mark["version"], release


def _release(version: str) -> str:
    """Return the release of a version such as 8.0.23."""
    return ".".join(version.split(".")[:2])


def _number(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))
