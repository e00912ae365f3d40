"""Followers that are notified of their leader's crash elect a new one without a timeout."""

import pytest
from tests.raft.group import ELECTION_TICKS, led_by_a

from mnc.raft import NodeId

_A, _B, _C, _D = map(NodeId, "abcd")


def _group():
    group = led_by_a("abc")
    group.tick("abc", 4)
    group.sent.clear()
    return group


def _report(group, names, gone=_A):
    """Report the end of a process to some nodes at the same moment."""
    for name in names:
        group[name].leader_is_gone(gone)
    group.run_until_idle()


def test_the_second_follower_replaces_a_crashed_leader_if_the_first_lacks_entries():
    """Followers that are notified of the leader's crash start elections in turn, in a fixed order.

    The first in that order lacks a log entry, so it can't win (Raft paper §5.4.1). The second must
    then win without waiting for an election timeout.
    """
    group = _group()
    group.cut("ab")
    group["a"].propose(b"x")
    group.run_until_idle()
    group.crash("a")
    _report(group, "bc")
    assert group.leaders() == ""
    group.tick("bc", 2)
    assert group.leaders() == "c"


def test_a_follower_honours_the_leaders_lease_until_it_is_notified_of_the_crash():
    """A follower grants no vote during the lease, the period after the leader's last message.

    The application can end the lease early by notifying a node that the leader crashed. If only
    node b is notified, c ignores b's vote request. Once c is notified too, b is elected.
    """
    group = _group()
    group.crash("a")
    _report(group, "b")
    group.tick("bc", ELECTION_TICKS - 1)
    assert group.leaders() == ""
    assert group["c"].soft_state.leader == _A
    _report(group, "c")
    assert group.leaders() == "b"


@pytest.mark.parametrize("gone", ["b", "c", "z"])
def test_a_crash_report_about_a_node_other_than_the_leader_starts_no_election(gone):
    """The application can notify Raft that a node crashed, to replace a dead leader sooner.

    A notification about any other node changes nothing. The leader also ignores a false
    notification of its own crash.
    """
    group = _group()
    _report(group, "abc", gone=NodeId(gone))
    _report(group, "a")
    assert group.leaders() == "a"
    assert group.sent == []
