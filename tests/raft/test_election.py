"""Elections: terms, votes, pre-votes and the leader's lease."""

import pytest
from tests.raft.group import ELECTION_TICKS, SETTINGS, TIMEOUT_TICKS, Group, ids, led_by_a

from mnc.raft import Ballot, HardState, NodeId, Persisted, Raft, RequestVote, Role, Vote, bootstrap

_A, _B, _C = map(NodeId, "abc")


def _node(*, has_lease=False):
    """Return the voter `a` of three, with or without the lease of a leader."""
    raft = Raft(
        _A,
        persisted=Persisted(hard_state=HardState(term=1), snapshot=bootstrap(ids("abc")).snapshot),
        settings=SETTINGS,
        election_timeout_ticks=lambda: TIMEOUT_TICKS,
    )
    for _ in range(0 if has_lease else ELECTION_TICKS):
        raft.tick()
    return raft


def _ask(raft, *, candidate=_B, term, ballot):
    raft.step(
        RequestVote(
            sender=candidate, receiver=_A, term=term, ballot=ballot, last_index=1, last_term=1
        )
    )
    ready = raft.take_ready()
    raft.advance()
    return [message for message in ready.messages if isinstance(message, Vote)] if ready else []


@pytest.mark.parametrize("ballot", [Ballot.PRE_VOTE, Ballot.ELECTION])
def test_a_voter_ignores_vote_requests_until_the_leaders_lease_expires(ballot):
    """The lease is the period after a leader's last message in which a voter presumes it alive.

    During the lease, even a request with a higher term is ignored, so that a rejoining node can't
    depose a healthy leader (Raft dissertation §4.2.3).
    """
    raft = _node(has_lease=True)
    for _ in range(ELECTION_TICKS - 1):
        raft.tick()
        assert _ask(raft, term=9, ballot=ballot) == []
    assert raft.soft_state.term == 1
    raft.tick()
    assert [vote.granted for vote in _ask(raft, term=9, ballot=ballot)] == [True]


def test_a_leader_without_a_majority_steps_down():
    """An isolated leader steps down after the maximum election timeout (Raft dissertation §6.2)."""
    group = led_by_a("abc")
    group.tick("abc", 4)
    group.cut("ab", "ac")
    group.tick("a", 2 * ELECTION_TICKS - 1)
    assert group.leaders() == "a"
    group.tick("a", 1)
    assert group["a"].soft_state.role is Role.FOLLOWER
    assert group["a"].soft_state.leader is None


def test_a_candidate_counts_only_votes_of_members_in_the_current_election():
    """A candidate ignores votes from an earlier term, pre-votes, and votes from unknown nodes."""
    raft = _node()
    for _ in range(TIMEOUT_TICKS):
        raft.tick()
    raft.step(_granted(term=2, ballot=Ballot.PRE_VOTE))
    assert _role(raft) is Role.CANDIDATE
    for late in (
        _granted(term=1, ballot=Ballot.ELECTION),
        _granted(term=2, ballot=Ballot.PRE_VOTE),
        _granted(term=2, ballot=Ballot.ELECTION, voter=NodeId("z")),
    ):
        raft.step(late)
        assert _role(raft) is Role.CANDIDATE
    raft.step(_granted(term=2, ballot=Ballot.ELECTION))
    assert _role(raft) is Role.LEADER


def _role(raft):
    return raft.soft_state.role


def _granted(*, term, ballot, voter=_B):
    return Vote(sender=voter, receiver=_A, term=term, ballot=ballot, granted=True)


def test_granting_a_vote_resets_the_election_timeout():
    """The reset keeps the voter from competing with its own candidate (Raft paper §5.2)."""
    raft = _node()
    for _ in range(TIMEOUT_TICKS - ELECTION_TICKS - 1):
        raft.tick()
    _ask(raft, term=1, ballot=Ballot.ELECTION)
    for _ in range(TIMEOUT_TICKS - 1):
        raft.tick()
    assert _role(raft) is Role.FOLLOWER
    raft.tick()
    assert _role(raft) is Role.PRE_CANDIDATE


def test_a_vote_is_persisted_even_if_the_term_has_not_changed():
    """A node that lost its vote in a crash could vote twice in a term (Raft dissertation §3.8)."""
    stored = Persisted(hard_state=HardState(term=2), snapshot=bootstrap(ids("abc")).snapshot)
    group = Group("abc", disks={"a": stored})

    def ask(candidate):
        group["a"].step(
            RequestVote(
                sender=candidate,
                receiver=_A,
                term=2,
                ballot=Ballot.ELECTION,
                last_index=1,
                last_term=1,
            )
        )
        group.run_until_idle()

    group.lost = lambda _: True
    for candidate in (_B, _C):
        group.restart("a")
        group.tick("a", ELECTION_TICKS)
        ask(candidate)
    votes = [(it.receiver, it.granted) for it in group.sent if isinstance(it, Vote)]
    assert votes == [(_B, True), (_C, False)]
