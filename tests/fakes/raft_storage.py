"""Raft storage on an in-memory disk that survives a restart of its node."""

from dataclasses import dataclass, field, replace

from mnc.errors import ClusterError
from mnc.model import GroupId
from mnc.raft import NodeId, Persisted


@dataclass(slots=True)
class FakeDisk:
    """A node's persistent state, which a test can inspect or make fail.

    Invariants: `writes` counts the successful writes.
    """

    node: NodeId
    group: GroupId | None = None
    persisted: Persisted = field(default_factory=Persisted)
    writes: int = 0
    fails: bool = False
    """Whether the next write ends with an error, and stores nothing."""
    left: set = field(default_factory=set)
    """The groups that the node was in before."""


class FakeStorage:
    """A `Storage` on a `FakeDisk`; a restart makes another one on the same disk."""

    def __init__(self, disk):
        self._disk = disk
        self._trusted = True

    @property
    def node(self):
        return self._disk.node

    @property
    def group(self):
        return self._disk.group

    def load(self):
        self._require_trust()
        return self._disk.persisted

    def enter(self, group, persisted):
        assert group not in self._disk.left, "who enters a group again has forgotten its votes"
        self._write(persisted)
        self._disk.left.add(self._disk.group)
        self._disk.group = group

    def save(self, ready):
        self._require_trust()
        if ready.hard_state is None and ready.snapshot is None and not ready.entries:
            return
        stored = self._disk.persisted
        if ready.hard_state is not None:
            stored = replace(stored, hard_state=ready.hard_state)
        if ready.snapshot is not None:
            stored = replace(stored, snapshot=ready.snapshot, entries=())
        if ready.entries:
            kept = ready.entries[0].index - stored.snapshot.index - 1
            stored = replace(stored, entries=stored.entries[:kept] + ready.entries)
        self._write(stored)

    def compact(self, snapshot):
        stored = self._disk.persisted
        entries = tuple(entry for entry in stored.entries if entry.index > snapshot.index)
        self._write(replace(stored, snapshot=snapshot, entries=entries))

    def close(self):
        """Do nothing, because there is no lock to release."""

    def _write(self, persisted):
        self._require_trust()
        if self._disk.fails:
            self._trusted = False
            raise ClusterError("the fake disk fails", remedy="start again")
        self._disk.persisted = persisted
        self._disk.writes += 1

    def _require_trust(self):
        if not self._trusted:
            raise ClusterError("the fake disk has failed before", remedy="start again")
