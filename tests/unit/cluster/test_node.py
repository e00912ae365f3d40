"""Instances form one Raft group, and replace it if it loses its majority."""

from dataclasses import replace

import pytest

from mnc.cluster.messages import Hello
from mnc.cluster.node import LOST_AFTER_S, decide, with_epochs_after
from mnc.cluster.replicated_state import (
    Assign,
    Assignment,
    ClusterState,
    Join,
    apply,
    carried_over,
    decode_state,
    encode_state,
)
from mnc.model import Epoch, GroupId, GroupRecord
from mnc.raft import NodeId

_A, _B, _C, _D = (NodeId(name) for name in "abcd")
_OLD, _NEW = GroupId("old"), GroupId("new")

_RECORD = GroupRecord(
    group=_OLD,
    generation=1,
    voters=frozenset({_A, _B, _C}),
    state=encode_state(ClusterState(generation=1, next_epoch=1)),
)


def _hello(sender, *, group=None, last=(0, 0), leaderless_s=0.0):
    return Hello(
        sender=sender,
        name=f"pod-{sender}",
        group=group,
        last_term=last[0],
        last_index=last[1],
        leaderless_s=leaderless_s,
    )


def _decide(own, *others, record=None, state=None):
    return decide(own, hellos=others, record=record, state=state, size=3, new_group=_NEW, now_ms=1)


def _lost(node, last=(0, 0)):
    return _hello(node, group=_OLD, last=last, leaderless_s=LOST_AFTER_S)


def _with_work():
    joined = apply(
        ClusterState(generation=1, next_epoch=1), Join(node=_B, name="pod-b", incarnation="1")
    )
    return apply(joined, Assign(revision=1, grants={"users": _B}))


def test_a_raft_group_that_lost_its_majority_is_replaced():
    """If too few of a group's members remain to elect a leader, the instances form a new group.

    Only the instance with the most up-to-date log creates that group, and it carries the collection
    assignments over.
    """
    longest, shorter, empty = _lost(_B, (2, 7)), _lost(_A, (2, 6)), _lost(_D)
    assert _decide(longest, shorter, empty, record=_RECORD, state=_with_work()) == GroupRecord(
        group=_NEW,
        generation=2,
        voters=frozenset({_A, _B, _D}),
        state=encode_state(carried_over(_with_work(), 2, first_epoch=1)),
    )
    assert _decide(shorter, longest, empty, record=_RECORD, state=_with_work()) is None
    assert _decide(empty, longest, shorter, record=_RECORD) is None


def test_the_member_with_the_latest_log_term_creates_the_replacement_group():
    """When a Raft group has lost its majority, the member with the newest log creates a new group.

    As in a Raft election, the log whose last entry has the highest term is the newest, and length
    only breaks ties.
    """
    later, longer = _lost(_B, (3, 1)), _lost(_A, (2, 9))
    state = _with_work()
    assert _decide(later, longer, _lost(_D), record=_RECORD, state=state).group == _NEW
    assert _decide(longer, later, _lost(_D), record=_RECORD, state=state) is None


def test_a_log_from_an_older_raft_group_is_ignored_when_a_group_is_replaced():
    """When a Raft group has lost its majority, the member with the newest log creates a new group.

    A log left over from an even earlier group doesn't compete, although its term and index are
    higher.
    """
    stranger = replace(_lost(_A, (9, 9)), group=GroupId("before"))
    assert _decide(_lost(_B, (1, 1)), stranger, _lost(_C), record=_RECORD).group == _NEW


@pytest.mark.parametrize("known", [None, _with_work()], ids=["nothing left", "a log"])
def test_ownership_epochs_do_not_go_backwards_when_a_raft_group_is_replaced(known):
    """A Raft group that replaces one without a majority continues the old group's epochs.

    An epoch is a number that increases with each assignment of a collection, and so distinguishes
    the current owner from a former one. A group's first epoch normally comes from the clock, which
    isn't enough if the old group was created by a clock that ran ahead.
    """
    ahead = replace(_RECORD, state=encode_state(ClusterState(generation=1, next_epoch=5000)))
    record = _decide(_lost(_B), _lost(_C), _lost(_D), record=ahead, state=known)
    state = decode_state(record.state)
    assert (
        min([state.next_epoch, *(assignment.epoch for assignment in state.assignments.values())])
        >= 5000
    )


def test_a_new_raft_group_starts_its_epochs_above_the_highest_one_in_the_streams():
    """If the markers in the streams record epochs up to 7000, a new Raft group starts at 7001.

    An epoch is a number that increases with each assignment of a collection, and so distinguishes
    the current owner from a former one. If the group's own counter is already higher, the group
    continues from that counter.
    """
    record = replace(_RECORD, state=encode_state(_with_work()))
    for newest, first in {7000: 7001, 0: 2}.items():
        state = decode_state(with_epochs_after(Epoch(newest), record).state)
        assert state.assignments == {"users": Assignment(owner=_B, epoch=Epoch(first))}
        assert state.next_epoch == first + 1


def test_a_raft_group_is_not_replaced_if_any_instance_recently_saw_a_leader():
    """Instances abandon their Raft group for a new one only if all have long been without a leader.

    If even one instance saw a leader recently, the old group may still work.
    """
    lately = _hello(_C, group=_OLD, leaderless_s=LOST_AFTER_S - 0.1)
    state = ClusterState(generation=1, next_epoch=1)
    assert _decide(_lost(_A), _lost(_B), lately, record=_RECORD, state=state) is None
    own = replace(lately, sender=_A)
    assert _decide(own, _lost(_B), _lost(_C), record=_RECORD, state=state) is None
    assert _decide(_lost(_A), _lost(_B), record=_RECORD, state=state) is None
