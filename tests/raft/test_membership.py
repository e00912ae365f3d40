"""How nodes join and leave, one at a time (dissertation §4)."""

import pytest
from tests.raft.group import TIMEOUT_TICKS, Group, ids, led_by_a

from mnc.raft import AddLearner, AppendEntries, Configuration, NodeId, Promote, RefusedError, Remove

_A, _B, _C, _D = map(NodeId, "abcd")


def _refuses(group, change, reason):
    with pytest.raises(RefusedError, match=reason):
        group["a"].change_membership(change)


def _do(group, change):
    group["a"].change_membership(change)
    group.run_until_idle()


def test_a_learner_can_be_promoted_only_after_it_has_caught_up():
    """A voter that lacks entries would delay commits (Raft dissertation §4.2.1)."""
    group = led_by_a("abc", others="d")
    group.cut("ad")
    _do(group, AddLearner(_D))
    _refuses(group, Promote(_D), "lacks entries")
    group.join()
    group.tick("abcd", 2)
    _do(group, Promote(_D))
    assert group.configuration("a") == ("abcd", "")


def test_a_membership_change_is_rejected_until_the_previous_one_is_committed():
    """Overlapping changes could create two disjoint majorities (Raft dissertation §4.1)."""
    group = led_by_a("abc", others="d")
    group.cut("ab", "ac")
    _do(group, Remove(_C))
    _refuses(group, AddLearner(_D), "last change")
    group.join()
    group.tick("abc", 2)
    _do(group, AddLearner(_D))
    assert group.configuration("a") == ("ab", "d")


def test_a_new_leader_rejects_membership_changes_until_it_commits_an_entry():
    """A new Raft leader can't add a node until an entry of its own term is committed.

    The previous leader may have left an uncommitted membership change on other nodes, which could
    still take effect. Two overlapping changes could create two disjoint majorities, each with a
    leader. Committing an entry of the new term rules that out.
    """
    group = Group("abc", others="d")
    group.lost = lambda message: isinstance(message, AppendEntries)
    group.elect("a")
    _refuses(group, AddLearner(_D), "no entry of this term")


@pytest.mark.parametrize("voters", ["ab", "abc"])
def test_a_removed_node_applies_its_removal_and_never_campaigns(voters):
    """Once the removal is committed, the node neither sends nor receives Raft messages."""
    group = led_by_a(voters)
    _do(group, Remove(_B))
    left = Configuration(voters=ids(voters) - {_B})
    assert group.applied["b"][-1].payload == left
    group.sent.clear()
    group.tick(voters, 2 * TIMEOUT_TICKS)
    assert group.leaders() == "a"
    assert [message for message in group.sent if "b" in (message.sender, message.receiver)] == []


def test_the_leader_rejects_its_own_removal():
    """The leader has to transfer its leadership first (Raft dissertation §4.2.2)."""
    group = led_by_a("abc")
    _refuses(group, Remove(_A), "leader can't be removed")
