"""Commands lead to the same state on every member."""

from functools import reduce
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mnc.cluster.replicated_state import (
    Assign,
    Assignment,
    ClusterState,
    Join,
    Leave,
    Member,
    Proposals,
    Release,
    apply,
    decode_command,
    decode_state,
    encode_command,
    encode_state,
)
from mnc.errors import ClusterError
from mnc.model import Epoch
from mnc.raft import NodeId

_A, _B, _C = (NodeId(name) for name in "abc")
_FIRST = 1_700_000_000_000
"""The first epoch of the first generation."""

_nodes = st.sampled_from([_A, _B, _C])
_collections = st.sampled_from(["users", "movies", "users.archive", "größe"])
_incarnations = st.sampled_from(["1", "2"])
_owners = st.dictionaries(_collections, _nodes)

_commands = st.one_of(
    st.builds(Join, node=_nodes, name=st.just("pod"), incarnation=_incarnations),
    st.builds(Leave, node=_nodes, incarnation=_incarnations),
    st.builds(
        Assign,
        revision=st.integers(0, 12),
        grants=_owners,
        handovers=_owners,
        withdrawn=st.frozensets(_collections),
    ),
    st.builds(
        Release,
        collection=_collections,
        node=_nodes,
        epoch=st.integers(_FIRST, _FIRST + 8).map(Epoch),
    ),
)


@st.composite
def _histories(draw):
    """Draw the states that a group goes through; most of the commands have an effect."""
    states = [ClusterState(generation=1, next_epoch=_FIRST)]
    for _ in range(draw(st.integers(0, 25))):
        state = states[-1]
        command = draw(_commands)
        match command:
            case Assign() if draw(st.booleans()):
                command = Assign(
                    revision=state.revision,
                    grants=command.grants,
                    handovers=command.handovers,
                    withdrawn=command.withdrawn,
                )
            case Release(collection=name) if name in state.assignments and draw(st.booleans()):
                assignment = state.assignments[name]
                command = Release(collection=name, node=assignment.owner, epoch=assignment.epoch)
            case _:
                pass
        states.append(apply(state, command))
    return states


def _state(*commands):
    return reduce(apply, commands, ClusterState(generation=1, next_epoch=_FIRST))


_JOINED = tuple(Join(node=node, name=f"pod-{node}", incarnation="1") for node in (_A, _B, _C))


@given(_histories())
def test_each_ownership_epoch_has_one_owner_and_exceeds_all_earlier_epochs(history):
    """Each assignment of a collection to an instance gets a new, higher number, called its epoch.

    A former owner can therefore be recognised by its lower epoch. The test checks this for random
    sequences of Raft commands.
    """
    granted = {}
    for before, after in pairwise(history):
        assert after.revision == before.revision + (after != before)
        for name, assignment in after.assignments.items():
            if assignment.epoch not in granted:
                assert assignment.epoch >= before.next_epoch
                assert assignment.owner in after.members
                granted[assignment.epoch] = name, assignment.owner
            assert granted[assignment.epoch] == (name, assignment.owner)
            assert assignment.heir != assignment.owner


@given(st.lists(_commands), st.lists(_commands))
def test_a_snapshot_and_later_commands_give_the_same_state(before, after):
    """Restoring a Raft snapshot and applying the rest of the log equals applying the whole log."""
    state = reduce(apply, before, ClusterState(generation=1, next_epoch=_FIRST))
    restored = decode_state(encode_state(state))
    assert restored == state
    replayed = reduce(apply, [decode_command(encode_command(each)) for each in after], restored)
    assert replayed == reduce(apply, after, state)


@given(_histories(), _commands)
def test_cluster_commands_are_idempotent(history, command):
    """Applying a command twice in a row gives the same state as applying it once."""
    state = apply(history[-1], command)
    assert apply(state, command) == state


def test_an_assignment_command_for_another_state_revision_is_ignored():
    """The leader's command to assign collections names the state version that it is based on.

    If the replicated cluster state has another version (revision) when the command is applied, the
    command is outdated and has no effect.
    """
    state = _state(*_JOINED, Assign(revision=3, grants={"users": _A}))
    assert state.assignments == {"users": Assignment(owner=_A, epoch=Epoch(_FIRST))}
    for revision in (2, 3, 5):
        assert apply(state, Assign(revision=revision, grants={"movies": _B})) == state


@pytest.mark.parametrize("heir", [None, _B], ids=["no heir", "an heir that has left"])
def test_a_collection_given_up_without_a_successor_has_no_owner(heir):
    """An owner gives up a collection, but no next owner was chosen, or the chosen one has left.

    The collection stays unassigned until the leader assigns it again.
    """
    handovers = {} if heir is None else {"users": heir}
    state = _state(
        *_JOINED,
        Assign(revision=3, grants={"users": _A}),
        Assign(revision=4, handovers=handovers),
        Leave(node=_B, incarnation="1"),
        Release(collection="users", node=_A, epoch=Epoch(_FIRST)),
    )
    assert state.assignments == {}


@pytest.mark.parametrize(("node", "epoch"), [(_B, _FIRST + 1), (_A, _FIRST)])
def test_a_stale_request_to_give_up_a_collection_is_ignored(node, epoch):
    """Only the current owner can give up a collection, and only for its current assignment.

    A delayed request from an earlier period in which the same instance owned the collection has no
    effect.
    """
    state = _state(
        *_JOINED,
        Assign(revision=3, grants={"users": _A}),
        Assign(revision=4, handovers={"users": _B}),
        Assign(revision=5, grants={"users": _A}),  # taken back, because the heir is gone
    )
    assert state.assignments == {"users": Assignment(owner=_A, epoch=Epoch(_FIRST + 1))}
    assert apply(state, Release(collection="users", node=node, epoch=Epoch(epoch))) == state


def test_a_leave_command_from_before_a_restart_is_ignored():
    """A delayed Leave must not remove a member that has since restarted and rejoined."""
    state = _state(*_JOINED, Join(node=_A, name="pod-a", incarnation="2"))
    assert apply(state, Leave(node=_A, incarnation="1")) == state
    assert _A not in apply(state, Leave(node=_A, incarnation="2")).members


@pytest.mark.parametrize(
    ("command", "encoded"),
    [
        (
            Join(node=_A, name="pod", incarnation="1"),
            (b'{"version":1,"Join":{"node":"a","name":"pod","incarnation":"1"}}'),
        ),
        (Leave(node=_A, incarnation="1"), b'{"version":1,"Leave":{"node":"a","incarnation":"1"}}'),
        (
            Assign(revision=7, grants={"users": _A}, withdrawn=frozenset({"y", "x"})),
            (
                b'{"version":1,"Assign":'
                b'{"revision":7,"grants":{"users":"a"},"handovers":{},"withdrawn":["x","y"]}}'
            ),
        ),
        (
            Release(collection="users", node=_A, epoch=Epoch(_FIRST)),
            b'{"version":1,"Release":{"collection":"users","node":"a","epoch":1700000000000}}',
        ),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_encoding_of_cluster_commands_is_stable(command, encoded):
    """Raft logs on disk must stay readable, so any change needs a new format version."""
    assert encode_command(command) == encoded
    assert decode_command(encoded) == command


def test_the_encoding_of_the_cluster_state_is_stable():
    """Raft snapshots on disk must stay readable, so any change needs a new format version."""
    state = ClusterState(
        generation=1,
        next_epoch=9,
        revision=4,
        members={_A: Member(name="pod", incarnation="1")},
        assignments={"users": Assignment(owner=_A, epoch=Epoch(8), heir=_B)},
    )
    encoded = (
        b'{"version":1,"state":{"generation":1,"next_epoch":9,"revision":4,'
        b'"members":{"a":{"name":"pod","incarnation":"1"}},'
        b'"shares":{"users":{"owner":"a","epoch":8,"heir":"b"}}}}'
    )
    assert encode_state(state) == encoded
    assert decode_state(encoded) == state


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b'{"Leave":{"node":"a","incarnation":"1"}}',
        b'{"version":2,"Leave":{"node":"a","incarnation":"1"}}',
        b'{"version":1,"Pause":{"collection":"users"}}',
        b'{"version":1,"Leave":{"node":"a"}}',
        b'{"version":1,"state":{"generation":1,"next_epoch":1,"revision":0,"members":{"a":{}},"shares":{}}}',
        b'{"version":1,"state":{"generation":1,"next_epoch":1,"revision":0,"members":{},"shares":{"x":{}}}}',
        b'{"version":2,"state":{"generation":1,"next_epoch":1,"revision":0,"members":{},"shares":{}}}',
    ],
    ids=bytes.decode,
)
def test_malformed_or_newer_commands_and_states_are_rejected(data):
    """Decoding raises ClusterError, which stops the member."""
    with pytest.raises(ClusterError):
        decode_command(data)
    with pytest.raises(ClusterError):
        decode_state(data)


_A, _B = NodeId("a"), NodeId("b")
_JOIN = Join(node=_A, name="pod", incarnation="2")


def _proposals():
    return Proposals(_A, Member(name="pod", incarnation="2"))


def _owner_of(*names):
    state = apply(ClusterState(generation=1, next_epoch=1), _JOIN)
    return apply(state, Assign(revision=1, grants=dict.fromkeys(names, _A)))


def test_a_command_is_proposed_again_until_it_is_applied():
    """An instance repeats a Raft command, such as its request to join, until it takes effect.

    The message to the leader, or the Raft log entry, may get lost.
    """
    proposals, state = _proposals(), ClusterState(generation=1, next_epoch=1)
    due = [proposals.due(state, turn) for turn in range(9)]
    assert due == [[_JOIN], [], [], [], [_JOIN], [], [], [], [_JOIN]]
    assert proposals.due(apply(state, _JOIN), 12) == []


def test_pending_commands_are_resent_immediately_to_a_new_leader():
    """Commands that were sent to the previous leader may have been lost."""
    proposals, state = _proposals(), ClusterState(generation=1, next_epoch=1)
    assert proposals.due(state, 0) == [_JOIN]
    proposals.repeat_all()
    assert proposals.due(state, 1) == [_JOIN]


def test_a_member_gives_up_collections_in_batches_of_64():
    """An instance gives up ownership with one Raft command per collection, and sends 64 at a time.

    For 150 collections it proposes 64, 64 and 22 commands, each group after the previous one has
    been applied.
    """
    names = [f"c{number:03}" for number in range(150)]
    proposals, state = _proposals(), _owner_of(*names)
    proposals.note_published(proposals.owned(state))
    for name, assignment in state.assignments.items():
        proposals.relinquish(name, assignment.epoch)
    portions = []
    while state.assignments:
        due = proposals.due(state, 0)
        portions.append(len(due))
        assert proposals.due(state, 1) == []
        state = apply(state, *due)
    assert portions == [64, 64, 22]
