"""Raft relies on this behaviour of its persistent storage, the fake and the real one."""

from contextlib import closing

import pytest
from tests.fakes.raft_storage import FakeDisk, FakeStorage
from tests.fakes.raft_values import entry, ready

from mnc.cluster.storage import Storage
from mnc.errors import ClusterError
from mnc.model import GroupId
from mnc.raft import Configuration, HardState, NodeId, NoOp, Persisted, Snapshot, bootstrap

_GROUP = GroupId("group")
_CONFIGURATION = Configuration(
    voters=frozenset(map(NodeId, "abc")), learners=frozenset({NodeId("d")})
)
_SNAPSHOT = Snapshot(index=2, term=1, configuration=_CONFIGURATION, data=b"\0data")
_STORED = Persisted(
    hard_state=HardState(term=3, vote=NodeId("a")),
    snapshot=_SNAPSHOT,
    entries=(
        entry(3, 2, NoOp()),
        entry(4, 2, _CONFIGURATION),
        entry(5, 3, b"\0"),
        entry(6, 3, b""),
    ),
)


class FakeRaftDisk:
    def __init__(self):
        self._disk = FakeDisk(NodeId("fake"))

    def open(self):
        self._disk.fails = False
        return FakeStorage(self._disk)

    def fail(self):
        """Let the next write of the running process fail."""
        self._disk.fails = True

    def writes(self):
        return self._disk.writes


class SqliteRaftDisk:
    def __init__(self, path):
        self._path = path
        self._storage = None

    def open(self):
        self.close()
        self._storage = Storage.open(self._path)
        return self._storage

    def fail(self):
        self._storage._database.execute("PRAGMA max_page_count = 1")

    def writes(self):
        return self._storage._database.total_changes

    def close(self):
        if self._storage is not None:
            self._storage.close()


@pytest.fixture(params=["fake", "real"])
def disk(request, tmp_path):
    if request.param == "fake":
        yield FakeRaftDisk()
        return
    disk = SqliteRaftDisk(tmp_path / "state" / "a")
    yield disk
    disk.close()


def test_new_raft_storage_is_empty(disk):
    """A node that has never run has an id, but no group, vote, snapshot or log entries."""
    storage = disk.open()
    assert storage.node
    assert storage.group is None
    assert storage.load() == Persisted()


def test_the_raft_node_id_survives_a_restart(disk):
    """The id is stored on disk, and doesn't change when the node joins a group."""
    node = disk.open().node
    assert disk.open().node == node
    disk.open().enter(_GROUP, _STORED)
    assert disk.open().node == node


def test_all_raft_state_survives_a_restart(disk):
    """The vote, the snapshot and every kind of log entry are loaded as they were stored."""
    storage = disk.open()
    storage.enter(_GROUP, _STORED)
    assert (storage.group, storage.load()) == (_GROUP, _STORED)
    storage = disk.open()
    assert (storage.group, storage.load()) == (_GROUP, _STORED)


def test_joining_a_raft_group_discards_the_state_of_the_previous_group(disk):
    disk.open().enter(_GROUP, _STORED)
    other = bootstrap(frozenset(map(NodeId, "ab")))
    disk.open().enter(GroupId("other"), other)
    storage = disk.open()
    assert (storage.group, storage.load()) == ("other", other)


def test_a_raft_vote_survives_a_restart(disk):
    storage = disk.open()
    storage.enter(_GROUP, _STORED)
    storage.save(ready(vote=(4, "b")))
    assert disk.open().load().hard_state == HardState(term=4, vote=NodeId("b"))
    disk.open().save(ready(vote=(5, None)))
    stored = disk.open().load()
    assert stored.hard_state == HardState(term=5, vote=None)
    assert (stored.snapshot, stored.entries) == (_STORED.snapshot, _STORED.entries)


def test_saving_raft_entries_truncates_the_log_from_the_first_new_index(disk):
    """A previous leader's entries are removed, including those after the last new entry."""
    storage = disk.open()
    storage.enter(_GROUP, _STORED)
    storage.save(ready(entry(7, 3), entry(8, 3)))
    assert storage.load().entries == (*_STORED.entries, entry(7, 3), entry(8, 3))
    storage.save(ready(entry(5, 4), vote=(4, None)))
    assert disk.open().load().entries == (*_STORED.entries[:2], entry(5, 4))
    disk.open().save(ready(entry(3, 5)))
    stored = disk.open().load()
    assert stored.entries == (entry(3, 5),)
    assert stored.hard_state.term == 4


def test_a_raft_snapshot_from_the_leader_replaces_the_whole_log(disk):
    """Only the entries that are saved together with the snapshot remain."""
    snapshot = Snapshot(index=5, term=4, configuration=_CONFIGURATION, data=b"newer")
    disk.open().enter(_GROUP, _STORED)
    disk.open().save(ready(snapshot=snapshot))
    stored = disk.open().load()
    assert (stored.snapshot, stored.entries) == (snapshot, ())
    assert stored.hard_state == _STORED.hard_state
    newest = Snapshot(index=9, term=4, configuration=_CONFIGURATION)
    disk.open().save(ready(entry(10, 4), snapshot=newest))
    stored = disk.open().load()
    assert (stored.snapshot, stored.entries) == (newest, (entry(10, 4),))


def test_log_compaction_keeps_the_entries_after_the_snapshot(disk):
    """The node's own snapshot replaces the entries that it covers, and new ones can follow."""
    snapshot = Snapshot(index=4, term=2, configuration=_CONFIGURATION, data=b"own")
    storage = disk.open()
    storage.enter(_GROUP, _STORED)
    storage.compact(snapshot)
    storage.save(ready(entry(6, 4)))
    stored = disk.open().load()
    assert (stored.snapshot, stored.entries) == (snapshot, (_STORED.entries[2], entry(6, 4)))
    last = Snapshot(index=6, term=4, configuration=_CONFIGURATION)
    storage = disk.open()
    storage.compact(last)
    storage.save(ready(entry(7, 4)))
    stored = disk.open().load()
    assert (stored.snapshot, stored.entries) == (last, (entry(7, 4),))
    assert stored.hard_state == _STORED.hard_state


def test_a_raft_step_without_new_persistent_state_causes_no_disk_write(disk):
    """Committing entries that are already stored needs no write."""
    storage = disk.open()
    storage.enter(_GROUP, _STORED)
    before = disk.writes()
    storage.save(ready(committed=_STORED.entries))
    assert disk.writes() == before


def test_raft_storage_rejects_all_operations_after_a_failed_write(disk):
    """The failed write stores nothing, and the node can't vote until the storage is reopened."""
    storage = disk.open()
    storage.enter(_GROUP, _STORED)
    disk.fail()
    large = [entry(index, 4, bytes(10_000)) for index in range(7, 17)]
    with pytest.raises(ClusterError) as caught:
        storage.save(ready(*large, vote=(4, "c")))
    assert caught.value.remedy
    for use in (
        storage.load,
        lambda: storage.save(ready(vote=(5, "c"))),
        lambda: storage.save(ready()),
        lambda: storage.compact(_SNAPSHOT),
        lambda: storage.enter(_GROUP, _STORED),
    ):
        with pytest.raises(ClusterError):
            use()
    assert disk.open().load() == _STORED


def test_changing_the_default_database_resets_the_raft_state_and_the_node_id(tmp_path):
    """If the default database changes, an instance discards its Raft state and gets a new node id.

    The Raft log calls `shop.users` just `users` while `shop` is the default database, so its
    entries would now refer to other collections. A Raft directory that hasn't recorded a database
    yet adopts the current one, and keeps its state.
    """
    with closing(Storage.open(tmp_path)) as unrecorded:
        unrecorded.enter(_GROUP, _STORED)
    nodes, stored = [unrecorded.node], []
    for home in ("shop", "shop", "crm", "crm", "shop"):
        with closing(Storage.open(tmp_path, home=home)) as storage:
            nodes.append(storage.node)
            stored.append((storage.group, storage.load()))
            storage.enter(_GROUP, _STORED)
    kept, empty = (_GROUP, _STORED), (None, Persisted())
    assert stored == [kept, kept, empty, kept, empty]
    assert [nodes.index(node) for node in nodes] == [0, 0, 0, 3, 3, 5]
