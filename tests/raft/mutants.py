"""Deliberate Raft bugs, each of which omits one rule. The tests must detect all of them."""

from dataclasses import dataclass

from tests.raft.profiles import COMPACTING, REPORTED, STEADY, Profile

from mnc.raft import Ballot, Raft, Ready
from mnc.raft.leader import Leadership
from mnc.raft.log import Log
from mnc.raft.node import LeaderLease


@dataclass(frozen=True, slots=True)
class Mutant:
    """A part of the core and what replaces it."""

    owner: type
    attribute: str
    replacement: object
    profile: Profile = STEADY
    """The profile whose schedules detect this bug, unless a script does."""


def _yes(*_):
    return True


def _no(*_):
    return False


_take_ready = Raft.take_ready
_init = Raft.__init__


def _send_first(raft):
    """Return the messages first, and the state that they depend on only in the next Ready."""
    held = vars(raft).pop("held", None)
    if isinstance(held, Ready):
        return held
    ready = _take_ready(raft)
    if ready is None or not ready.messages:
        return ready
    vars(raft)["held"] = ready._replace(messages=())
    return ready._replace(hard_state=None, snapshot=None, entries=(), committed=())


def _forget_the_leader(raft, *arguments, **named):
    _init(raft, *arguments, **named)
    raft._lease.end()


def _truncate_always(log, entries):
    entries = tuple(entry for entry in entries if entry.index > log.snapshot.index)
    if entries:
        if entries[0].index <= log.last_index:
            log._truncate(entries[0].index)
        log._extend(entries)


_leader_is_gone = Raft.leader_is_gone


def _believe_any_report(raft, node):
    _leader_is_gone(raft, raft.soft_state.leader or node)


def _campaign_out_of_turn(raft, node):
    follows = raft.soft_state.leader == node
    _leader_is_gone(raft, node)
    if follows:
        raft._campaign(Ballot.PRE_VOTE)


def _campaign_as_a_learner(raft, node):
    if raft.node in raft.configuration.voters:
        _leader_is_gone(raft, node)
    else:
        _campaign_out_of_turn(raft, node)


_acknowledge = Raft._acknowledge


def _acknowledge_all(raft, message, _match_index):
    _acknowledge(raft, message, raft.last_entry[1])


def _keep_lease(_lease):
    pass


def _forget_the_ignored(lease):
    lease._ticks = lease._duration_ticks


def _last_index(leadership, _follower):
    return leadership._log.last_index


_reject = Raft._reject


def _keep_chunks_of_any_leader(raft, message, index):
    raft._partial.term = raft._term
    _reject(raft, message, index)


MUTANTS = {
    "votes twice": Mutant(Raft, "_vote_is_free_for", _yes),
    "votes for shorter logs": Mutant(Raft, "_log_allows", _yes),
    "sends before the sync": Mutant(Raft, "take_ready", _send_first),
    "commits old terms": Mutant(Leadership, "_may_commit", _yes),
    "ignores no candidate": Mutant(Raft, "_ignores_candidates", _no),
    "forgets the leader in a crash": Mutant(Raft, "__init__", _forget_the_leader),
    "replaces entries that match": Mutant(Log, "accept", _truncate_always),
    "acknowledges what it was not sent": Mutant(Raft, "_acknowledge", _acknowledge_all),
    "takes any report for one of its leader": Mutant(Raft, "leader_is_gone", _believe_any_report),
    "succeeds its leader as a learner": Mutant(
        Raft, "leader_is_gone", _campaign_as_a_learner, REPORTED
    ),
    "campaigns out of turn": Mutant(Raft, "leader_is_gone", _campaign_out_of_turn),
    "keeps the lease of a leader that is gone": Mutant(LeaderLease, "end", _keep_lease),
    "forgets the candidate that it ignored": Mutant(LeaderLease, "end", _forget_the_ignored),
    "sends who has no vote what is not committed": Mutant(
        Leadership, "_last_index_for", _last_index
    ),
    "changes members before its term is committed": Mutant(Leadership, "_has_committed", _yes),
    "appends any chunk": Mutant(Raft, "_continues_snapshot", _yes, COMPACTING),
    "mixes the chunks of two leaders": Mutant(
        Raft, "_reject", _keep_chunks_of_any_leader, COMPACTING
    ),
}
