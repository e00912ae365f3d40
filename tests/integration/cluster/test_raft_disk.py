"""Corrupt, full or read-only Raft storage causes an error, so a node never votes twice."""

import os
import random
import shutil
import sqlite3
import subprocess
from contextlib import closing, contextmanager, suppress
from itertools import islice
from pathlib import Path

import pytest
from tests.fakes.raft_values import entry, ready
from tests.injection.raft_saves import GROUP, make_saves, states
from tests.support.soak import SOAK

from mnc.cluster.storage import Storage
from mnc.errors import ClusterError, ConfigError
from mnc.raft import Persisted

_SEED = 3
_SAVES = 30
_STATES = states(_SEED, _SAVES + 1)
_NOBODY = 65534
_FREE_PAGES_OFFSET = 36
"""The offset of the free page count in an SQLite database header."""


@pytest.fixture
def running(tmp_path):
    """Yield an open storage after `_SAVES` saves, all of which are still in its -wal file."""
    storage = Storage.open(tmp_path / "running")
    for _ in islice(make_saves(storage, _SEED), _SAVES):
        pass
    yield storage
    storage.close()


@pytest.fixture
def folder(tmp_path, running):
    """Return the folder that a process leaves when it is killed after `_SAVES` saves."""
    assert running.load() == _STATES[_SAVES - 1]
    return shutil.copytree(tmp_path / "running", tmp_path / "killed")


@pytest.fixture
def closed(folder):
    """Return the folder that a process leaves when it exits cleanly after `_SAVES` saves."""
    Storage.open(folder).close()
    return folder


def _read(folder):
    with closing(Storage.open(folder)) as storage:
        return storage.load()


def _assert_damaged(folder, match):
    """Assert that reading the folder fails with the given reason, on a second attempt too."""
    for _ in range(2):
        with pytest.raises(ClusterError, match=match) as caught:
            _read(folder)
        assert "RAFT_LOG_PATH" in caught.value.remedy


def _size(file):
    return file.stat().st_size


@pytest.mark.parametrize(
    ("files", "flips"),
    [
        (("raft.db",), 60),
        (("raft.db", "raft.db-wal"), 60),
        (("raft.mark",), 30),
        pytest.param(("raft.db",), 5000, marks=SOAK),
        pytest.param(("raft.db", "raft.db-wal"), 5000, marks=SOAK),
    ],
)
def test_a_corrupted_byte_is_detected_or_has_no_effect(folder, tmp_path, files, flips):
    """After a random byte is changed, the storage loads the correct state or raises an error."""
    if "raft.db-wal" not in files:
        Storage.open(folder).close()
    rng = random.Random(flips)
    errors = 0
    for _ in range(flips):
        victim = shutil.copytree(folder, tmp_path / "victim", dirs_exist_ok=True)
        file = victim / rng.choice(files)
        offset, flipped = rng.randrange(_size(file)), rng.randrange(1, 256)
        print(f"{file.name}: {offset} ^ {flipped}")  # noqa: T201 - shown with a failure
        content = bytearray(file.read_bytes())
        content[offset] ^= flipped
        file.write_bytes(content)
        try:
            assert _read(victim) == _STATES[_SAVES - 1]
        except (ClusterError, ConfigError):
            errors += 1
    assert errors > flips / 10


def test_a_truncated_write_ahead_log_is_detected(folder):
    """Losing even the last byte of an acknowledged save must raise an error."""
    wal = folder / "raft.db-wal"
    content = wal.read_bytes()
    assert _read(shutil.copytree(folder, folder.with_name("whole"))) == _STATES[_SAVES - 1]
    for length in (0, 1, 32, 33, *range(100, len(content), len(content) // 50), len(content) - 1):
        victim = shutil.copytree(folder, folder.with_name("victim"), dirs_exist_ok=True)
        (victim / wal.name).write_bytes(content[:length])
        with pytest.raises(ClusterError, match=r"saves are missing|is missing or empty"):
            _read(victim)


def test_a_partially_written_save_is_recovered_completely_or_not_at_all(running, folder, tmp_path):
    """Wherever a crash interrupts the write, the storage loads the old or the new state."""
    saves = make_saves(running, _SEED)  # the same saves again, which re-enter the group
    for _ in islice(saves, _SAVES):
        pass
    before = shutil.copytree(tmp_path / "running", folder, dirs_exist_ok=True)
    next(saves)
    wal = (tmp_path / "running" / "raft.db-wal").read_bytes()
    start = _size(before / "raft.db-wal")
    found = set()
    for length in (*range(start, len(wal), 1999), len(wal)):
        victim = shutil.copytree(before, tmp_path / "victim", dirs_exist_ok=True)
        (victim / "raft.db-wal").write_bytes(wal[:length])
        found.add(_STATES.index(_read(victim)))
    assert found == {_SAVES - 1, _SAVES}


def test_opening_the_storage_flushes_the_write_ahead_log_into_the_database(folder):
    """Raft's SQLite storage makes everything that it finds at startup durable before using it.

    The previous process may have been killed after writing a save but before syncing it to disk. A
    power failure could otherwise still undo that save.
    """
    storage = Storage.open(folder)
    assert _size(folder / "raft.db-wal") == 0
    storage.close()


@pytest.mark.parametrize("killed", [False, True])
def test_a_deleted_storage_file_is_detected(folder, killed):
    """Raft's storage refuses to load if any of its files is missing.

    The files are the SQLite database, its write-ahead log, and a counter of saves that reveals
    whether the database is up to date. A node that started with lost state could vote twice in one
    term.
    """
    if not killed:
        Storage.open(folder).close()
    for file in sorted(folder.iterdir()):
        victim = shutil.copytree(folder, folder.with_name(f"without {file.name}"))
        (victim / file.name).unlink()
        _assert_damaged(victim, r"saves are missing|is missing or empty|No such file.*raft\.mark")


def _put_back(folder, name):
    """Restore a file from a backup that predates the latest vote."""
    older = (folder / name).read_bytes()
    with closing(Storage.open(folder)) as storage:
        storage.save(ready(vote=(1000, "a")))
    (folder / name).write_bytes(older)


def _take_from_another(folder, name):
    other = folder.with_name("other")
    Storage.open(other).close()
    shutil.copyfile(other / name, folder / name)


def _free_a_page(folder, name):
    with (folder / name).open("r+b") as file:
        file.seek(_FREE_PAGES_OFFSET)
        file.write(b"\0\0\0\7")


def _run(statement):
    def run(folder, name):
        with closing(sqlite3.connect(folder / name)) as database, database:
            assert database.execute(statement).rowcount != 0

    return run


@pytest.mark.parametrize(
    ("damage", "name", "said"),
    [
        (_put_back, "raft.db", "the last 1 of"),
        (_take_from_another, "raft.mark", "another node"),
        (_free_a_page, "raft.db", r"[Ff]reelist"),  # which the next save would rely on
        (_run("PRAGMA user_version = 2"), "raft.db", "has format 2; this release reads 1"),
        *(
            (_run(statement), "raft.db", "can't be trusted")
            for statement in (
                "DELETE FROM entry WHERE position = (SELECT max(position) FROM entry)",
                "UPDATE entry SET term = term - 1",
                "UPDATE snapshot SET data = NULL",
                "UPDATE state SET content = CAST(replace(content, 'term', 'terms') AS BLOB)",
                "DROP TABLE entry",
            )
        ),
    ],
)
def test_stale_mismatched_or_corrupt_storage_files_are_rejected(closed, damage, name, said):
    """Raft's storage refuses to load files that may not hold the node's latest state.

    Examples are a restored backup that lacks recent votes, a file from another node, and a database
    with missing rows. With such files, the node could vote twice in one term.
    """
    damage(closed, name)
    _assert_damaged(closed, said)


@pytest.mark.parametrize("left", ["", "raft.db", "raft.mark"])
def test_storage_opens_as_empty_after_its_creation_was_interrupted(tmp_path, left):
    """A crash during the first start must not leave a folder that can never be opened."""
    Storage.open(tmp_path).close()
    (tmp_path / "raft.mark").rename(tmp_path / "raft.new")
    if left != "raft.db":
        (tmp_path / "raft.db").write_bytes(b"")
    if left != "raft.mark":
        (tmp_path / "raft.new").write_bytes(b"")
    assert _read(tmp_path) == Persisted()


def test_a_raft_log_path_that_is_not_a_directory_is_rejected(tmp_path):
    (tmp_path / "file").touch()
    for path in (tmp_path / "file", tmp_path / "file" / "state"):
        with pytest.raises(ConfigError) as caught:
            Storage.open(path)
        assert caught.value.setting == "RAFT_LOG_PATH"


@contextmanager
def _unprivileged():
    """Run as a non-root user, so that file permissions apply."""
    if os.geteuid() != 0:
        yield
        return
    os.seteuid(_NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.parametrize("mode", [0o555, 0o000])
def test_an_unwritable_raft_log_path_is_a_configuration_error(tmp_path, monkeypatch, mode):
    Storage.open(tmp_path / "old").close()
    (tmp_path / "old").chmod(mode)
    monkeypatch.chdir(tmp_path)  # an unprivileged user can't traverse the absolute path
    tmp_path.chmod(0o555)
    try:
        for name in ("new", "old"):
            with _unprivileged(), pytest.raises(ConfigError) as caught:
                Storage.open(Path(name))
            assert caught.value.setting == "RAFT_LOG_PATH"
    finally:
        tmp_path.chmod(0o755)
        (tmp_path / "old").chmod(0o755)
    Storage.open(tmp_path / "old").close()


def _fill(storage):
    """Save entries until the disk is full, and yield the stored state after each save."""
    storage.enter(GROUP, Persisted())
    for index in range(1, 1000):
        storage.save(ready(entry(index, index, bytes(5000)), vote=(index, "a")))
        yield storage.load()


def _save_until_it_fails(storage, *, remedy):
    """Return the last state that was acknowledged before an error with this remedy."""
    acknowledged = []
    with pytest.raises(ClusterError) as caught:
        acknowledged.extend(_fill(storage))
    assert remedy in caught.value.remedy
    with pytest.raises(ClusterError):
        storage.save(ready())
    return acknowledged[-1]


def test_saves_fail_on_a_full_disk_without_corrupting_the_storage(tmp_path):
    """Once there is space again, the storage loads exactly the last acknowledged state."""
    disk = tmp_path / "disk"
    disk.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", str(disk)]
    if shutil.which("mount") is None or subprocess.run(mount, check=False).returncode != 0:
        pytest.skip("only root may mount a small disk")
    try:
        with (disk / "filler").open("wb") as filler, suppress(OSError):
            filler.write(bytes(2**20))
        with pytest.raises(ClusterError) as caught:
            Storage.open(disk / "state")
        assert "free up space" in caught.value.remedy
        (disk / "filler").unlink()
        with closing(Storage.open(disk / "state")) as storage:
            acknowledged = _save_until_it_fails(storage, remedy="free up space")
        subprocess.run(["mount", "-o", "remount,size=1m", disk], check=True)
        assert _read(disk / "state") == acknowledged
    finally:
        subprocess.run(["umount", disk], check=True)
