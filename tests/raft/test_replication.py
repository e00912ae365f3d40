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


def test_only_the_leader_takes_proposals():
    """A follower refuses."""
    group = led_by_a("abc")
    with pytest.raises(RefusedError, match="not the leader"):
        group["b"].propose(b"x")


def test_no_more_than_the_window_is_in_flight():
    """A follower that doesn't answer gets a limited number of messages with entries."""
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
def test_a_message_has_no_more_bytes_than_allowed(max_bytes, at_most):
    """Only a single entry may exceed the limit in bytes."""
    group = led_by_a("abc", settings=replace(SETTINGS, max_message_bytes=max_bytes))
    group.cut("ac")
    for number in range(8):
        group["a"].propose(b"%010d" % number)
        group.run_until_idle()
    group.join()
    group.tick("abc", 4)
    assert len(group.commands("c")) == 8
    assert max(len(m.entries) for m in group.sent if isinstance(m, AppendEntries)) == at_most


def test_answers_to_an_earlier_term_do_not_count():
    """Answers from another term don't count."""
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


def test_a_late_conflict_changes_nothing():
    """An old conflict doesn't interrupt the pipeline if the logs match by now."""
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


def test_a_conflict_names_the_beginning_of_its_term():
    """The follower names the start of its wrong term, so the leader skips all of it (§5.3)."""
    group = Group("abc", disks={"a": _disk(3, 3, 3, 3), "b": _disk(2, 2, 2, 2)})
    group.elect("a")
    conflict = next(message for message in group.sent if isinstance(message, Conflict))
    assert (conflict.conflict_term, conflict.conflict_index) == (2, 2)


def test_a_leader_goes_back_to_where_it_has_that_term_too():
    """The leader continues after its own last entry of that term (end of §5.3)."""
    group = Group("abc", disks={"a": _disk(2, 2, 3, 3, 3), "b": _disk(2, 2, 2, 2, 2)})
    group.elect("a")
    to_b = [m for m in group.sent if isinstance(m, AppendEntries) and m.receiver == "b"]
    assert [message.previous_index for message in to_b[:2]] == [6, 3]
