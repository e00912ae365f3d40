"""The data folder of `mnc up`: locking it, and upgrading MongoDB's data files in it.

Only one process may use the folder at a time.

MongoDB can't skip a release when it upgrades: data of 6.0 must be opened by 7.0 before 8.0 accepts
it. After each step, the feature compatibility version (FCV) is raised, and earlier releases can no
longer open the data. An interrupted upgrade continues at the next start.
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

from mnc.commands.embedded.programs import RELEASES, find_mongod, install
from mnc.commands.embedded.servers import MongodProcess, ServerFailedError, start_mongod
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
                remedy="choose an empty or new folder",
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


_INCOMPATIBLE_FCV = re.compile(r'featureCompatibilityVersion\\", version: \\"(\d+\.\d+)')
"""Matches mongod's log line about data that it can't open, and captures the data's FCV."""

_CONFIRMS_FCV = (7, 0)
"""The first release that demands `confirm` to raise the FCV. Earlier ones reject that option."""


class UpgradeError(MncError, kind="mongodb_upgrade"):
    """MongoDB can't open the data in a folder. The data is left unchanged."""

    def __init__(self, data_dir: Path, problem: str, *, remedy: str) -> None:
        super().__init__(
            f"the data in {data_dir} was written by MongoDB {problem}",
            remedy=f"{remedy}, or choose another folder with --data-dir",
        )


def start_upgraded(data_dir: Path, *, port: int) -> MongodProcess:
    """Start mongod on `data_dir`, and upgrade the data if it is from an older release.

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
    """Start `program`. Return the server, and the data's FCV before and after the upgrade."""
    incompatible = None
    try:
        server = start_mongod(data_dir, port=port, program=program)
    except ServerFailedError as error:
        incompatible = _INCOMPATIBLE_FCV.search(error.log_text)
        if incompatible is None:
            raise
        _upgrade_to_previous_release(program, data_dir, incompatible[1], port=port)
        server = start_mongod(data_dir, port=port, program=program)
    old_fcv, release = _raise_fcv(server)
    return server, incompatible[1] if incompatible else old_fcv, release


def _upgrade_to_previous_release(program: Path, data_dir: Path, data: str, *, port: int) -> None:
    """Upgrade data with the FCV `data` to the release that precedes `program`'s."""
    version = subprocess.check_output([program, "--version"], text=True)  # noqa: S603 - it is mongod
    release = _release(version.partition("version v")[2])
    earlier = [it for it in RELEASES if _sort_key(it) < _sort_key(release)]
    if not earlier and _sort_key(data) < _sort_key(release):
        raise UpgradeError(
            data_dir, f"{data}, which is too old to be upgraded", remedy="remove it with --reset"
        )
    if not earlier or _sort_key(data) > _sort_key(release):
        raise UpgradeError(
            data_dir,
            f"{data}, which {program} can't open, because it is {release}",
            remedy=f"put mongod {data} or newer on PATH",
        )
    try:
        previous_mongod = install(earlier[-1]) / "bin" / "mongod"
        server, _, _ = _start(data_dir, port=port, program=previous_mongod)
    except UpgradeError:
        raise
    except MncError as error:
        raise UpgradeError(
            data_dir,
            f"{data}, and must be upgraded to {earlier[-1]} before {release} can open it, but "
            f"{error.message}",
            remedy=f"try again with network access, or run once with mongod {earlier[-1]} on PATH",
        ) from error
    server.stop()


def _raise_fcv(server: MongodProcess) -> tuple[str, str]:
    """Set the FCV to the server's release. Return the old FCV and the new one."""
    problem = "the data can't be upgraded"
    with server.killed_after_error(problem), MongoClient[dict[str, Any]](server.uri) as client:
        run = client.admin.command
        fcv = run("getParameter", featureCompatibilityVersion=1)["featureCompatibilityVersion"]
        release = _release(run("buildInfo")["version"])
        if fcv != {"version": release}:  # an interrupted upgrade leaves additional fields
            options: dict[str, Any] = {}
            if _sort_key(release) >= _CONFIRMS_FCV:
                options["confirm"] = True
            run("setFeatureCompatibilityVersion", release, **options)
    return fcv["version"], release


def _release(version: str) -> str:
    """Return the release of a version: 8.0 for 8.0.23."""
    return ".".join(version.split(".")[:2])


def _sort_key(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))
