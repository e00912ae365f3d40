"""Scripted schedules for bugs that random schedules rarely find.

Each passes with the real core, and raises BrokenInvariantError if its rule is missing.
"""

from contextlib import suppress
from dataclasses import replace

from tests.raft.group import SETTINGS, TIMEOUT_TICKS, Group, ids, led_by_a
from tests.raft.oracle import BrokenInvariantError, Oracle

from mnc.raft import (
    AddLearner,
    AppendEntries,
    Entry,
    HardState,
    NodeId,
    Persisted,
    Promote,
    RefusedError,
    Remove,
    bootstrap,
)


def figure_8():
    """Replace an entry of an old term that a majority has (paper, figure 8)."""
    snapshot = bootstrap(ids("abcde"), Oracle.state(1)).snapshot

    def disk(term, *terms):
        """Store the paper's terms and indices plus one, because `bootstrap` uses the first."""
        return Persisted(
            hard_state=HardState(term=term + 1),
            snapshot=snapshot,
            entries=tuple(
                Entry(index=index, term=entry_term + 1, payload=b"%d" % entry_term)
                for index, entry_term in enumerate(terms, 2)
            ),
        )

    group = Group(
        "abcde",
        disks={
            "a": disk(3, 1, 2),
            "b": disk(2, 1, 2),
            "c": disk(3, 1),
            "d": disk(3, 1),
            "e": disk(3, 1, 3),
        },
        settings=replace(SETTINGS, max_entries_per_append=1),
    )
    # (c): a leads the paper's term 4. It brings its entry of term 2 to c, but nothing of term 4 to
    # anybody.
    group.lost = lambda message: (
        message.receiver in ids("de")
        or message.sender in ids("de")
        or (
            isinstance(message, AppendEntries) and any(entry.term == 5 for entry in message.entries)
        )
    )
    group.elect("a")
    group.tick("abc", 4)
    # (d): e is elected by b, c and d, once it knows that this term has passed, and replaces it.
    group.cut("ab", "ac", "ad", "ae")
    group.elect("e")
    group.elect("e")
    group.join()
    group.tick("abcde", 4)


def cut_off_follower():
    """Let a follower campaign that can reach the other follower, but not the leader."""
    group = led_by_a("abc")
    group.cut("ac")
    group.tick("abc", 2 * TIMEOUT_TICKS)
    _expect_leader(group, "a")


def cut_off_follower_and_a_restart():
    """Restart a voter that follows the leader, while another one campaigns."""
    group = led_by_a("abc")
    group.cut("ac")
    group.tick("abc", TIMEOUT_TICKS - 1)
    group.restart("b")
    group.tick("c", 1)
    _expect_leader(group, "a")


def end_of_a_follower():
    """Report a follower's crash to the other nodes."""
    group = led_by_a("abcde")
    group.crash("e")
    for name in "abcd":
        group[name].leader_is_gone(NodeId("e"))
    group.run_until_idle()
    _expect_leader(group, "a")


def two_successors():
    """Report the leader's crash to both followers together; one is elected without a tick."""
    group = led_by_a("abc")
    group.crash("a")
    for name in "bc":
        group[name].leader_is_gone(NodeId("a"))
    group.run_until_idle()
    _expect_leader(group, "b")


def reported_one_after_the_other():
    """Report the leader's crash to the followers in either order; one is elected without a tick."""
    for names in ("bc", "cb"):
        group = led_by_a("abc")
        group.crash("a")
        for name in names:
            group[name].leader_is_gone(NodeId("a"))
            group.run_until_idle()
        _expect_leader(group, "b")


def _expect_leader(group, name):
    if group.leaders() != name:
        raise BrokenInvariantError(f"{group.leaders() or 'nobody'} leads instead of {name}")


def two_changes_of_one_configuration():
    """Let two leaders each remove a different node from the same four (dissertation §4.1)."""
    group = led_by_a("abcd")
    group.tick("abcd", 2)
    group.cut("ab", "ac", "ad")
    group["a"].change_membership(Remove(NodeId("d")))
    group.run_until_idle()
    # b leads with the votes of all but a. Nothing that it appends reaches c, and its first entry
    # can't be committed without c.
    group.lost = lambda message: (
        "a" in (message.sender, message.receiver)
        or (isinstance(message, AppendEntries) and message.receiver == "c")
    )
    group.elect("b")
    with suppress(RefusedError):
        group["b"].change_membership(Remove(NodeId("a")))
    group.run_until_idle()
    # a needs only c, which knows nothing of b's entries.
    group.cut("ab", "ad", "bc", "cd")
    group.elect("a")  # only learns from c that b's term has passed
    group.elect("a")
    group.tick("abcd", 4)


def learner_that_some_count_as_a_voter():
    """Let voters need the vote of a learner, which can't lead itself."""
    group = led_by_a("abcde", others="f")
    group["a"].change_membership(AddLearner(NodeId("f")))
    group.run_until_idle()
    group.tick("abcde", 2)
    # Only c learns that f is promoted, and b is elected by those who don't.
    group.lost = lambda message: (
        "a" in (message.sender, message.receiver) and (message.receiver != "c")
    )
    group["a"].change_membership(Promote(NodeId("f")))
    group.run_until_idle()
    group.lost = lambda message: (
        "a" in (message.sender, message.receiver)
        or (message.sender == "b" and message.receiver != "f" and bool(group.leaders()[1:]))
    )
    group.elect("b")
    assert group.leaders() == "ab"
    group["b"].propose(b"x")
    group.run_until_idle()
    # Two of the five voters die; the others are a majority with f and without.
    group.crash("a")
    group.crash("b")
    group.join()
    group.elect("c")
    assert group.leaders() == "c"
    assert group.configuration("d") == ("abcdef", "")


SCRIPTS = {
    script.__name__: script
    for script in (
        cut_off_follower,
        cut_off_follower_and_a_restart,
        end_of_a_follower,
        figure_8,
        learner_that_some_count_as_a_voter,
        reported_one_after_the_other,
        two_changes_of_one_configuration,
        two_successors,
    )
}
"""By name."""
