"""The leader detects failures, balances collections, and replaces unresponsive voters."""

from collections import Counter
from dataclasses import replace
from itertools import product

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from mnc.cluster.leader_duties import (
    GIVEN_UP_AFTER_S,
    FailureDetector,
    Follower,
    FollowerStallWatch,
    Timing,
    next_change,
    rebalance,
)
from mnc.cluster.replicated_state import (
    Assignment,
    ClusterState,
    Member,
    apply,
    encode_command,
    split,
)
from mnc.model import Epoch
from mnc.raft import AddLearner, Configuration, NodeId, Promote, Remove

_A, _B, _C = (NodeId(name) for name in "abc")
_NODES = [NodeId(name) for name in "abcd"]
_NAMES = ["c1", "c2", "c3", "c4", "c5"]
_MEMBER = Member(name="pod", incarnation="1")
_lives = st.frozensets(st.sampled_from(_NODES))


@st.composite
def _states(draw):
    """Draw any state that a group can be in."""
    assignments = {}
    for number, name in enumerate(draw(st.lists(st.sampled_from(_NAMES), unique=True))):
        owner, heir = draw(st.permutations(_NODES))[:2]
        assignments[name] = Assignment(
            owner=owner, epoch=Epoch(number), heir=heir if draw(st.booleans()) else None
        )
    members = draw(_lives)
    return ClusterState(
        generation=1,
        next_epoch=99,
        revision=7,
        members=dict.fromkeys(members, _MEMBER),
        assignments=assignments,
    )


_wanted = st.frozensets(st.sampled_from(_NAMES))
_sole_owners = st.none() | st.sampled_from(_NODES)


def _placed(state, *, collections, live, sole_owner=None):
    command = rebalance(state, collections=collections, live=live, sole_owner=sole_owner)
    return state if command is None else apply(state, command)


def _holders(state, live):
    """Return the live member that has each collection after the handovers."""
    held = {}
    for name, assignment in state.assignments.items():
        if assignment.heir in live and assignment.heir is not None:
            held[name] = assignment.heir
        elif assignment.owner in live:
            held[name] = assignment.owner
    return held


@given(_states(), _wanted, _lives)
def test_collections_are_spread_evenly_over_live_members(state, wanted, live):
    """The numbers of collections of any two live members differ by at most one."""
    workers = live & state.members.keys()
    after = _placed(state, collections=wanted, live=live)
    if workers:
        load = Counter(_holders(after, live).values())
        least, extra = divmod(len(wanted), len(workers))
        assert load.keys() <= workers
        assert sorted(load[worker] for worker in workers) == sorted(
            [least + 1] * extra + [least] * (len(workers) - extra)
        )


@given(_states(), _wanted, _lives)
def test_rebalancing_moves_as_few_collections_as_possible(state, wanted, live):
    """A brute-force search finds no balanced assignment that moves fewer collections."""
    workers = sorted(live & state.members.keys())
    if not workers:
        return
    names = sorted(wanted)
    before = _holders(state, live)
    after = _holders(_placed(state, collections=wanted, live=live), live)

    def moves(owners):
        return sum(before.get(name) != owner for name, owner in zip(names, owners, strict=True))

    def is_balanced(owners):
        loads = [owners.count(worker) for worker in workers]
        return max(loads) - min(loads) <= 1

    fewest = min(
        moves(owners) for owners in product(workers, repeat=len(names)) if is_balanced(owners)
    )
    assert moves(tuple(after[name] for name in names)) == fewest


@given(_states(), _wanted, _lives, _sole_owners)
def test_rebalancing_takes_all_collections_away_from_dead_members(state, wanted, live, sole_owner):
    """If a live member can take them, the leader reassigns all collections of failed members.

    No collection remains scheduled to move to a failed member either.
    """
    after = _placed(state, collections=wanted, live=live, sole_owner=sole_owner)
    targets = live & state.members.keys()
    if sole_owner is not None:
        targets &= {sole_owner}
    if targets:
        assert after.assignments.keys() == wanted
        for assignment in after.assignments.values():
            assert assignment.owner in live
            assert assignment.heir is None or assignment.heir in targets
    else:
        assert after.assignments == {
            name: assignment for name, assignment in state.assignments.items() if name in wanted
        }


_LEADER, _B, _C, _D, _E, _F = (NodeId(name) for name in "abcdef")
_MEMBERS = [_LEADER, _B, _C, _D, _E, _F]
_ANSWERS_WITHIN_S = 0.5
_ALIVE = Follower(silent_s=0.1, is_caught_up=True, has_joined=True)
_BEHIND = replace(_ALIVE, is_caught_up=False)
_LEFT = replace(_ALIVE, has_joined=False)
_SILENT = replace(_ALIVE, silent_s=1.0)
_GONE = replace(_ALIVE, silent_s=GIVEN_UP_AFTER_S)
_GONE_LONG = replace(_BEHIND, silent_s=60)


def _next(voters, learners, *, size=3, newcomers=None, names=None, departing=()):
    return next_change(
        Configuration(voters=frozenset(voters) | {_LEADER}, learners=frozenset(learners)),
        size=size,
        node=_LEADER,
        followers={**voters, **learners},
        newcomers=newcomers or {},
        names=names or {},
        departing=frozenset(departing),
        answers_within_s=_ANSWERS_WITHIN_S,
    )


_WELL = {_B: _ALIVE, _C: _ALIVE}
_HELLO = {"newcomers": {_D: "pod-3"}}
_RENEWED = {"names": {_B: "pod-1", _C: "pod-2", _D: "pod-2"}}
"""D is C with a new disk."""


@pytest.mark.parametrize(
    ("voters", "learners", "others", "change"),
    [
        # With enough live voters, learners stay learners, even if their names are alike by mistake.
        (_WELL, {}, {}, None),
        (_WELL, {_D: _ALIVE}, {}, None),
        (_WELL, {_D: _ALIVE}, {"names": dict.fromkeys(_MEMBERS, "pod")}, None),
        # A new instance becomes a learner, even if no voter is missing.
        (_WELL, {}, _HELLO, AddLearner(_D)),
        (_WELL, {_D: _BEHIND}, _HELLO, None),
        # A learner that has caught up is promoted if a voter is missing.
        ({_B: _ALIVE}, {_D: _BEHIND}, {}, None),
        ({_B: _ALIVE}, {_D: _SILENT}, {}, None),
        ({_B: _ALIVE}, {_D: _LEFT}, {}, None),
        ({_B: _ALIVE}, {_D: _ALIVE}, {}, Promote(_D)),
        # A learner replaces the voter that has been silent longest, after at least ten seconds.
        ({_B: _ALIVE, _C: _SILENT}, {_D: _ALIVE}, {}, None),
        ({_B: _ALIVE, _C: _GONE}, {}, {}, None),
        ({_B: _ALIVE, _C: _GONE}, {_D: _BEHIND}, {}, None),
        ({_B: _ALIVE, _C: _GONE}, {_D: _ALIVE}, {}, Remove(_C)),
        ({**_WELL, _D: _GONE, _E: _GONE_LONG}, {_F: _ALIVE}, {"size": 5}, Remove(_E)),
        # An instance with a new disk replaces itself at once.
        ({_B: _ALIVE, _C: _SILENT}, {_D: _BEHIND}, _RENEWED, None),
        ({_B: _ALIVE, _C: _SILENT}, {_D: _ALIVE}, _RENEWED, Remove(_C)),
        ({_B: _SILENT, _C: _ALIVE}, {_D: _ALIVE}, _RENEWED, None),
        (
            {_B: _ALIVE, _C: _SILENT},
            {_D: _ALIVE},
            {"names": {_C: "pod-2"}, "newcomers": {_D: "pod-2"}},
            Remove(_C),
        ),
        # A departing voter is removed after a learner was promoted, or before if it has crashed.
        (_WELL, {}, {"departing": [_C]}, None),
        (_WELL, {_D: _BEHIND}, {"departing": [_C]}, None),
        (_WELL, {_D: _ALIVE}, {"departing": [_C]}, Promote(_D)),
        (_WELL, {_D: _ALIVE}, {"departing": [_LEADER]}, Promote(_D)),
        ({**_WELL, _D: _ALIVE}, {_E: _ALIVE}, {"departing": [_LEADER, _C]}, Remove(_C)),
        ({**_WELL, _D: _ALIVE}, {_E: _ALIVE}, {"departing": [_LEADER]}, None),
        ({_B: _ALIVE, _C: _SILENT}, {_D: _ALIVE}, {"departing": [_C]}, Remove(_C)),
        (_WELL, {_D: _ALIVE}, {"departing": [_E]}, None),
        # A silent learner is removed, unless it was just added.
        (_WELL, {_D: _SILENT}, {}, None),
        (_WELL, {_D: _GONE}, {}, Remove(_D)),
        (_WELL, {_D: _GONE}, _HELLO, None),
        # With too many voters, a silent one is removed without a replacement.
        ({**_WELL, _D: _GONE, _E: _GONE}, {}, {}, Remove(_D)),
        ({**_WELL, _D: _ALIVE}, {}, {}, None),
    ],
)
def test_the_leader_adds_promotes_or_removes_one_raft_member_at_a_time(
    voters, learners, others, change
):
    """The goal is to have as many live voters as the configured cluster size."""
    assert _next(voters, learners, **others) == change


_SILENT_AFTER = 10
_ANSWERS_WITHIN = 3


def _detector():
    return FailureDetector(silent_after=_SILENT_AFTER, answers_within=_ANSWERS_WITHIN)


def test_a_member_whose_process_has_exited_is_considered_failed_without_a_timeout():
    """When the leader learns that a member's process has exited, it doesn't wait for a timeout.

    A response that arrives just afterwards may have been sent before the exit, and is ignored. A
    response that arrives much later marks the member as alive again.
    """
    detector = _detector()
    detector.note_answer(_A, 5)
    detector.note_gone(_A, 5)
    assert detector.gone == {_A}
    assert detector.silent_turns(_A, 5) == _SILENT_AFTER
    held_back, new = 5 + _ANSWERS_WITHIN, 6 + _ANSWERS_WITHIN
    assert not detector.note_answer(_A, held_back)
    assert detector.silent_turns(_A, held_back) == _SILENT_AFTER
    assert detector.note_answer(_A, new)
    assert detector.gone == set()
    assert detector.silent_turns(_A, new) == 0


def test_the_time_a_member_is_unresponsive_accumulates_across_leader_terms():
    """The leader replaces a Raft voter that has been unresponsive for long enough.

    If that timer restarted whenever the leader was re-elected, frequent elections could keep a dead
    voter from being replaced. The timer resets when the member responds.
    """
    detector = _detector()
    for began in (100, 200, 300):
        detector.begin_to_lead([_A, _B], began)
        detector.note_answer(_B, began + 1)
        detector.cease_to_lead([_A, _B], began + 50)
    detector.begin_to_lead([_A, _B], 400)
    almost = _SILENT_AFTER - 1
    assert detector.total_silent_turns(_A, 400 + almost) == almost  # it may still answer
    assert detector.total_silent_turns(_A, 400 + _SILENT_AFTER) == 150 + _SILENT_AFTER
    detector.note_answer(_B, 402)
    assert detector.total_silent_turns(_B, 450) == 48
    detector.note_answer(_A, 450)
    assert detector.total_silent_turns(_A, 450 + _SILENT_AFTER) == _SILENT_AFTER


@pytest.mark.parametrize("timeout_s", [0.2, 0.5, 1.0, 2.0, 5.0])
def test_raft_timing_is_derived_from_the_election_timeout_setting(timeout_s):
    """Raft counts time in ticks, which add up to exactly RAFT_ELECTION_TIMEOUT_S for an election.

    The timeout spans at least eight heartbeats, so a few late ones cause no election. Even with a
    long timeout, a tick lasts at most 125 ms.
    """
    timing = Timing.of(timeout_s)
    assert timing.tick_s * timing.raft.min_election_ticks == pytest.approx(timeout_s)
    assert timing.raft.min_election_ticks >= 8 * timing.raft.heartbeat_ticks
    assert timing.tick_s <= 0.125


@given(_states(), _wanted, _lives, _lives, _sole_owners)
def test_lagging_members_neither_gain_nor_lose_collections(state, wanted, live, slow, sole_owner):
    """The leader moves no collection to or from a member that is behind on the Raft log.

    Members learn of assignments from that log. A lagging member would act on the move late, and the
    collection could go unpublished meanwhile.
    """
    lagging = live & slow
    command = rebalance(
        state, collections=wanted, live=live, lagging=lagging, sole_owner=sole_owner
    )
    moved = {**command.grants, **command.handovers} if command else {}
    assert lagging.isdisjoint(moved.values())
    for name, assignment in state.assignments.items():
        if assignment.owner in lagging and assignment.heir is None:
            assert name not in moved
    if sole_owner is None and (live - lagging) & state.members.keys():
        after = apply(state, command) if command else state
        assert {name for name, it in after.assignments.items() if it.owner in live} == wanted


@pytest.mark.parametrize(("members", "portion"), [((_A, _B), 500), ((_B,), 3000)])
def test_a_member_hands_over_500_collections_at_a_time_unless_it_has_left(members, portion):
    """Rebalancing moves at most 500 collections away from a member at once.

    Stopping thousands of lanes together would make the member miss its Raft heartbeats. The limit
    doesn't apply to a member that has announced that it is leaving the cluster.
    """
    assignments = {f"c{number}": Assignment(owner=_A, epoch=Epoch(1)) for number in range(3000)}
    state = ClusterState(
        generation=1, next_epoch=2, members=dict.fromkeys(members, _MEMBER), assignments=assignments
    )
    for _ in range(2):
        state = _placed(state, collections=assignments.keys(), live={_A, _B})
        assert sum(it.heir == _B for it in state.assignments.values()) == portion


@given(_states(), _wanted, _lives, st.integers(110, 150))
def test_splitting_a_large_assignment_command_does_not_change_the_resulting_owners(
    state, wanted, live, max_bytes
):
    """A Raft command that assigns many collections is split to fit the message size limit.

    Applying all the parts gives each collection the same owner as applying the whole command.
    """
    command = rebalance(state, collections=wanted, live=live)
    assume(command is not None)
    parts = list(split(command, max_bytes=max_bytes))
    assert all(len(encode_command(part)) <= max_bytes for part in parts)
    whole, in_parts = apply(state, command), apply(state, *parts)
    assert in_parts.revision == state.revision + len(parts)
    assert in_parts.next_epoch == whole.next_epoch
    assert {name: (it.owner, it.heir) for name, it in in_parts.assignments.items()} == {
        name: (it.owner, it.heir) for name, it in whole.assignments.items()
    }


def test_a_follower_is_stalled_if_its_log_is_behind_and_not_advancing():
    """The leader measures how long a Raft follower has lacked committed entries without progress.

    Members learn of their collections from the log, so a stuck follower wouldn't publish one that
    is assigned to it. A follower that is merely slow isn't stalled, even if it never catches up.
    """
    stalls = FollowerStallWatch()
    for turn in range(10):
        stalls.note({_A: 20, _B: 3, _C: turn}, commit_index=20, turn=turn)
    assert [stalls.stalled_turns(node, 9) for node in (_A, _B, _C)] == [0, 9, 0]
