"""How entries get into every log, and when they are committed."""

from dataclasses import replace

import pytest
from tests.raft.group import SETTINGS, Group, ids, led_by_a
from tests.raft.oracle import Oracle

from mnc.raft import (
    Appended,
    AppendEntries,
    Conflict,
    Entry,
    HardState,
    NodeId,
    Persisted,
    RefusedError,
    bootstrap,
)


def _disk(*terms):
    """Return a voter of three with entries of these terms."""
    return Persisted(
        hard_state=HardState(term=max(1, *terms)),
        snapshot=bootstrap(ids("abc"), Oracle.state(1)).snapshot,
        entries=tuple(
            Entry(index=index, term=term, payload=b"%d of %d" % (index, term))
            for index, term in enumerate(terms, 2)
        ),
    )


def test_a_follower_rejects_proposals():
    """Only the leader may append entries, so `propose` raises RefusedError on a follower."""
    group = led_by_a("abc")
    with pytest.raises(RefusedError, match="not the leader"):
        group["b"].propose(b"x")


def test_the_leader_limits_unacknowledged_appends_to_a_follower():
    """A silent follower gets `max_inflight_appends` messages, while the other gets every entry."""
    group = led_by_a("abc")
    group.sent.clear()
    group.lost = lambda message: isinstance(message, Appended) and message.sender == "b"
    for number in range(20):
        group["a"].propose(b"%d" % number)
        group.run_until_idle()
    to_b = [m for m in group.sent if isinstance(m, AppendEntries) and m.receiver == "b"]
    assert sum(bool(message.entries) for message in to_b) == SETTINGS.max_inflight_appends
    assert len(group.commands("c")) == 20


@pytest.mark.parametrize(("max_bytes", "at_most"), [(1, 1), (30, 3), (39, 3), (40, 4)])
def test_append_entries_messages_respect_the_byte_limit(max_bytes, at_most):
    """A message may exceed `max_message_bytes` only if it holds a single entry."""
    group = led_by_a("abc", settings=replace(SETTINGS, max_message_bytes=max_bytes))
    group.cut("ac")
    for number in range(8):
        group["a"].propose(b"%010d" % number)
        group.run_until_idle()
    group.join()
    group.tick("abc", 4)
    assert len(group.commands("c")) == 8
    assert max(len(m.entries) for m in group.sent if isinstance(m, AppendEntries)) == at_most


def test_an_acknowledgement_from_an_earlier_term_commits_nothing():
    """The leader doesn't count a follower's reply from an earlier term towards a majority.

    As a control, the test then delivers the same reply with the current term, which does commit the
    entry.
    """
    group = led_by_a("abc")
    for leader, target in ("ab", "ba"):
        group[leader].transfer_leadership(NodeId(target))
        group.run_until_idle()
    group.cut("ab", "ac")
    entry = group["a"].propose(b"x")
    late = Appended(
        sender=NodeId("b"),
        receiver=NodeId("a"),
        term=entry.term - 1,
        round=0,
        match_index=entry.index,
    )
    group.deliver(late)
    assert group.commands("a") == []
    group.deliver(late._replace(term=entry.term))
    assert group.commands("a") == [b"x"]


def test_the_leader_ignores_a_delayed_conflict_reply():
    """A follower sends a conflict reply to reject entries that don't line up with its log.

    Here the reply arrives after the follower has caught up, so the leader must resend nothing.
    """
    group = led_by_a("abc")
    group["a"].propose(b"x")
    group.run_until_idle()
    group.sent.clear()
    group.deliver(
        Conflict(
            sender=NodeId("b"),
            receiver=NodeId("a"),
            term=2,
            round=0,
            previous_index=2,
            conflict_term=None,
            conflict_index=2,
        )
    )
    assert group.sent == []


def test_a_conflict_reply_has_the_first_index_of_the_conflicting_term():
    """A follower rejects an append if its own preceding entry has a different term.

    Its reply names the index at which that term begins in its log, so the leader can back up by a
    whole term instead of one entry at a time (Raft paper §5.3).
    """
    group = Group("abc", disks={"a": _disk(3, 3, 3, 3), "b": _disk(2, 2, 2, 2)})
    group.elect("a")
    conflict = next(message for message in group.sent if isinstance(message, Conflict))
    assert (conflict.conflict_term, conflict.conflict_index) == (2, 2)


def test_after_a_log_conflict_the_leader_resumes_after_its_last_entry_of_that_term():
    """A follower that rejects an append reports the term of its own mismatching entry.

    If the leader also has entries of that term, both logs share them, so the leader sends only the
    entries that follow (Raft paper §5.3).
    """
    group = Group("abc", disks={"a": _disk(2, 2, 3, 3, 3), "b": _disk(2, 2, 2, 2, 2)})
    group.elect("a")
    to_b = [m for m in group.sent if isinstance(m, AppendEntries) and m.receiver == "b"]
    assert [message.previous_index for message in to_b[:2]] == [6, 3]
