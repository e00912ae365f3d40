"""The Raft consensus algorithm, without clock, randomness or I/O.

A driver owns the clock, the disk and the network. It reports events to a node with `step`, `tick`
and `propose`, and handles what `take_ready` returns, in this order: store, send, apply, `advance`.

>>> import random
>>> disks = {NodeId(name): bootstrap(frozenset("abc")) for name in "abc"}
>>> group = {
...     name: Raft(
...         name,
...         persisted=disk,
...         settings=RaftSettings(heartbeat_ticks=2, min_election_ticks=10),
...         election_timeout_ticks=lambda: random.randint(10, 20),
...     )
...     for name, disk in disks.items()
... }
>>> applied = {name: [] for name in group}
>>> def handle(node):
...     while (ready := node.take_ready()) is not None:
...         # 1. Store ready.hard_state, ready.snapshot and ready.entries, and sync the disk.
...         for message in ready.messages:  # 2. Send.
...             group[message.receiver].step(message)
...         # 3. Apply: restore ready.snapshot if there is one, then every committed command.
...         for entry in ready.committed:
...             if isinstance(entry.payload, bytes):
...                 applied[node.node].append(entry.payload)
...         node.advance()
>>> def pass_time(ticks):
...     for _ in range(ticks):
...         for node in group.values():
...             node.tick()
...         for node in list(group.values()) * 9:
...             handle(node)
>>> pass_time(100)
>>> [leader] = [node for node in group.values() if node.soft_state.role is Role.LEADER]
>>> entry = leader.propose(b"pause the lane")
>>> pass_time(10)
>>> applied
{'a': [b'pause the lane'], 'b': [b'pause the lane'], 'c': [b'pause the lane']}

The first voters of a group start from `bootstrap`. Other nodes start from an empty `Persisted()`,
and the leader adds them with `change_membership`. After a restart, a node starts from its stored
state. The application's state is in `snapshot.data`. `compact` keeps the log short. Messages may be
lost, duplicated, delayed and reordered.

The rules cite the sections of the paper (Ongaro & Ousterhout, "In Search of an Understandable
Consensus Algorithm", extended version) and of the dissertation (Ongaro, "Consensus: Bridging Theory
and Practice").
"""

from mnc.raft.leader import AddLearner, Change, Promote, RaftSettings, RefusedError, Remove
from mnc.raft.log import (
    Appended,
    AppendEntries,
    Ballot,
    Configuration,
    Conflict,
    Entry,
    HardState,
    Message,
    NodeId,
    NoOp,
    Payload,
    Persisted,
    RequestVote,
    Snapshot,
    SnapshotChunk,
    TimeoutNow,
    Vote,
    bootstrap,
)
from mnc.raft.node import Raft, Ready, Role, SoftState
