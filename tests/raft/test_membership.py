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


def test_a_learner_is_promoted_when_it_has_caught_up():
    """A voter that lacks entries would delay commits (§4.2.1)."""
    group = led_by_a("abc", others="d")
    group.cut("ad")
    _do(group, AddLearner(_D))
    _refuses(group, Promote(_D), "lacks entries")
    group.join()
    group.tick("abcd", 2)
    _do(group, Promote(_D))
    assert group.configuration("a") == ("abcd", "")


def test_one_change_at_a_time():
    """The next change waits until the last one is committed (§4.1)."""
    group = led_by_a("abc", others="d")
    group.cut("ab", "ac")
    _do(group, Remove(_C))
    _refuses(group, AddLearner(_D), "last change")
    group.join()
    group.tick("abc", 2)
    _do(group, AddLearner(_D))
    assert group.configuration("a") == ("ab", "d")


def test_no_change_before_the_term_has_committed():
    """A new leader waits until its own first entry is committed."""
    group = Group("abc", others="d")
    group.lost = lambda message: isinstance(message, AppendEntries)
    group.elect("a")
    _refuses(group, AddLearner(_D), "no entry of this term")


@pytest.mark.parametrize("voters", ["ab", "abc"])
def test_a_removed_node_learns_it_and_stands_still(voters):
    """A removed node hears of it once that is committed, and never campaigns again."""
    group = led_by_a(voters)
    _do(group, Remove(_B))
    left = Configuration(voters=ids(voters) - {_B})
    assert group.applied["b"][-1].payload == left
    group.sent.clear()
    group.tick(voters, 2 * TIMEOUT_TICKS)
    assert group.leaders() == "a"
    assert [message for message in group.sent if "b" in (message.sender, message.receiver)] == []


def test_the_leader_is_not_removed():
    """It has to transfer the leadership first (§4.2.2)."""
    group = led_by_a("abc")
    _refuses(group, Remove(_A), "is the leader")
