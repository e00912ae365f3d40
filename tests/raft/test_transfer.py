"""Transfers of the leadership (dissertation §3.10)."""

import pytest
from tests.raft.group import ELECTION_TICKS, led_by_a

from mnc.raft import AddLearner, NodeId, RefusedError, TimeoutNow

_A, _B, _C = map(NodeId, "abc")


def test_a_leadership_transfer_waits_until_the_target_has_caught_up():
    """The leader stays in office until it has replicated its whole log to the lagging target."""
    group = led_by_a("abc")
    group.cut("ab")
    group["a"].propose(b"x")
    group.run_until_idle()
    group["a"].transfer_leadership(_B)
    group.run_until_idle()
    assert group.leaders() == "a"
    group.join()
    group.tick("abc", 2)
    assert group.leaders() == "b"
    assert group.commands("b") == [b"x"]


def test_the_leader_rejects_proposals_during_a_leadership_transfer():
    """New entries would put the target behind again. A second transfer is rejected as well."""
    group = led_by_a("abc")
    group.cut("ab")
    group["a"].transfer_leadership(_B)
    for ask in (lambda: group["a"].propose(b"x"), lambda: group["a"].transfer_leadership(_C)):
        with pytest.raises(RefusedError, match="being transferred"):
            ask()


def test_a_delayed_leadership_transfer_still_succeeds_after_it_has_timed_out():
    """TimeoutNow, the message that makes the chosen successor start an election, is delayed.

    The leader gives up on the transfer and accepts proposals again. When the message finally
    arrives, the successor is still elected.
    """
    group = led_by_a("abc")
    group.lost = lambda message: isinstance(message, TimeoutNow)
    group["a"].transfer_leadership(_B)
    group.tick("abc", ELECTION_TICKS)
    group["a"].propose(b"x")
    group.run_until_idle()
    group.join()
    group.deliver(next(message for message in group.sent if isinstance(message, TimeoutNow)))
    assert group.leaders() == "b"
    assert group.commands("b") == [b"x"]


@pytest.mark.parametrize("target", "adz")
def test_leadership_cannot_be_transferred_to_the_leader_itself_or_a_non_member(target):
    """The target of a leadership transfer must be another voter of the group."""
    group = led_by_a("abc", others="d")
    with pytest.raises(RefusedError, match="not another voter"):
        group["a"].transfer_leadership(NodeId(target))


@pytest.mark.parametrize("name", ["a", "b", "d"])
def test_timeout_now_is_ignored_by_leaders_learners_and_followers_in_a_later_term(name):
    """TimeoutNow requests an immediate election, which none of these nodes may start."""
    group = led_by_a("abc", others="d")
    group["a"].change_membership(AddLearner(NodeId("d")))
    group.run_until_idle()
    term = group["a"].soft_state.term
    asked = TimeoutNow(sender=_C, receiver=NodeId(name), term=term - (name == "b"))
    group.deliver(asked)
    assert group.leaders() == "a"
    assert group["a"].soft_state.term == term
