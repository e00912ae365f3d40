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
def test_each_epoch_has_one_owner_and_is_newer_than_all_before(history):
    """So a stream can tell a stale writer, even if its collection had no owner in between."""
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
    """A member that starts from a snapshot ends up with the state of the others."""
    state = reduce(apply, before, ClusterState(generation=1, next_epoch=_FIRST))
    restored = decode_state(encode_state(state))
    assert restored == state
    replayed = reduce(apply, [decode_command(encode_command(each)) for each in after], restored)
    assert replayed == reduce(apply, after, state)


@given(_histories(), _commands)
def test_repeat_changes_nothing(history, command):
    """A command that arrives twice in a row counts once."""
    state = apply(history[-1], command)
    assert apply(state, command) == state


def test_grant_counts_only_at_its_revision():
    """A command for an older state has no effect at all."""
    state = _state(*_JOINED, Assign(revision=3, grants={"users": _A}))
    assert state.assignments == {"users": Assignment(owner=_A, epoch=Epoch(_FIRST))}
    for revision in (2, 3, 5):
        assert apply(state, Assign(revision=revision, grants={"movies": _B})) == state


@pytest.mark.parametrize("heir", [None, _B], ids=["no heir", "an heir that has left"])
def test_a_release_without_an_heir_leaves_no_owner(heir):
    """The collection then waits for the next grant."""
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
def test_stale_release_changes_nothing(node, epoch):
    """Only the present owner can release, and only in its present epoch."""
    state = _state(
        *_JOINED,
        Assign(revision=3, grants={"users": _A}),
        Assign(revision=4, handovers={"users": _B}),
        Assign(revision=5, grants={"users": _A}),  # taken back, because the heir is gone
    )
    assert state.assignments == {"users": Assignment(owner=_A, epoch=Epoch(_FIRST + 1))}
    assert apply(state, Release(collection="users", node=node, epoch=Epoch(epoch))) == state


def test_leave_of_an_earlier_process_changes_nothing():
    """A late Leave doesn't affect a process that has started since."""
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
def test_the_encoding_of_commands_stays(command, encoded):
    """Logs on disks stay readable. A change needs a new version."""
    assert encode_command(command) == encoded
    assert decode_command(encoded) == command


def test_the_encoding_of_states_stays():
    """Snapshots on disks stay readable. A change needs a new version."""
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
def test_data_of_a_later_version_is_refused(data):
    """An unknown command or state stops the member."""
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


def test_a_command_is_repeated_until_it_has_an_effect():
    """The message or the entry may get lost."""
    proposals, state = _proposals(), ClusterState(generation=1, next_epoch=1)
    due = [proposals.due(state, turn) for turn in range(9)]
    assert due == [[_JOIN], [], [], [], [_JOIN], [], [], [], [_JOIN]]
    assert proposals.due(apply(state, _JOIN), 12) == []


def test_a_new_leader_gets_the_commands_at_once():
    """Commands for the previous leader may be lost."""
    proposals, state = _proposals(), ClusterState(generation=1, next_epoch=1)
    assert proposals.due(state, 0) == [_JOIN]
    proposals.repeat_all()
    assert proposals.due(state, 1) == [_JOIN]


def test_many_releases_are_sent_in_portions():
    """The next portion follows as soon as the last one has an effect."""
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
