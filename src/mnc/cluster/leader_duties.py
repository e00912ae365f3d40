"""How a leader notices that members are gone, and how it decides who owns what and who votes. Pure.

**Silence.** A leader sends a heartbeat every tick. In a cluster at rest these are all messages. To
wake up costs more than the work that follows, so their receivers do hardly anything, and a follower
answers only some of them. Silence is counted in turns of the clock's task; `mnc.cluster.replica`
says why. Followers answer only their leader, so a member can judge the others only while it leads.

**Collections.** One without a living owner is *granted* at once. One with a living owner is *handed
over*: its new owner, the heir, waits until the old one has released it. While that lasts, the
collection already counts for the heir.

**Voters.** The group has as many as the cluster's size. All other members are learners, the spares.
When one of them is ready, the leader removes a silent voter and then promotes the learner. Without
one, the voter stays a member, because it may come back with its disk. If the cluster's size was
reduced, silent voters are removed without a replacement. Only silent voters are removed, and only
learners that answer are promoted, so a live majority stays one.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final, Self

from mnc.cluster.replicated_state import Assign, Assignment, ClusterState
from mnc.raft import AddLearner, Change, Configuration, NodeId, Promote, RaftSettings, Remove

_LONGEST_TICK_S = 0.125
"""The leader sends a heartbeat every tick, and the others notice within a tick that a process has
ended. Shorter ticks cost more messages while nothing happens."""

_SHORTEST_ELECTION_TICKS = 8
"""Seven of eight heartbeats may be late or lost."""

GIVEN_UP_AFTER_S: Final = 10.0
"""How long a member may be silent before it is replaced. A restart takes a few seconds. If it takes
longer than this, the member comes back as a learner and is sent the log again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """The length of a tick, and Raft's times in ticks."""

    tick_s: float
    raft: RaftSettings

    @classmethod
    def of(cls, election_timeout_s: float) -> Self:
        """Return the timing with which followers wait this long for a silent leader.

        A longer time-out has more ticks, not longer ones, so ended processes are noticed as soon.
        """
        ticks = max(_SHORTEST_ELECTION_TICKS, round(election_timeout_s / _LONGEST_TICK_S))
        return cls(
            tick_s=election_timeout_s / ticks,
            raft=RaftSettings(heartbeat_ticks=1, min_election_ticks=ticks),
        )


class FailureDetector:
    """What one member knows about the silence of the others."""

    def __init__(self, *, silent_after: int, answers_within: int) -> None:
        """In turns: when a member counts as silent, and how long it may hold back an answer."""
        self.silent_after = silent_after
        self._answers_within = answers_within
        self._heard: dict[NodeId, int] = {}
        self._gone: dict[NodeId, int] = {}
        """Members whose process has ended, and the turn in which that was heard."""
        self._before: Counter[NodeId] = Counter()
        """Silent turns in earlier leaderships of this member."""

    @property
    def gone(self) -> AbstractSet[NodeId]:
        """Members whose process has ended, according to the broker."""
        return self._gone.keys()

    def note_answer(self, node: NodeId, turn: int) -> bool:
        """Note that a member has answered; return whether that shows that it is there.

        It doesn't if the answer may be older than the news that the member's process has ended.
        """
        if node in self._gone and turn - self._gone[node] <= self._answers_within:
            return False
        self._heard[node] = turn
        self._gone.pop(node, None)
        del self._before[node]
        return True

    def note_gone(self, node: NodeId, turn: int) -> None:
        """Note that a member's process has ended. It counts as silent at once."""
        self._gone[node] = turn

    def presume_alive(self, nodes: Iterable[NodeId]) -> None:
        """Forget that processes have ended, before the broker is asked again."""
        for node in nodes:
            self._gone.pop(node, None)

    def begin_to_lead(self, members: Iterable[NodeId], turn: int) -> None:
        """Start to count, and give `members` as much time to answer as a follower has."""
        for node in members:
            self._heard[node] = turn
            self._gone.pop(node, None)

    def cease_to_lead(self, members: Iterable[NodeId], turn: int) -> None:
        """Remember how long `members` were silent, for the next time that this member leads."""
        for node in members:
            self._before[node] += self.silent_turns(node, turn)

    def silent_turns(self, node: NodeId, turn: int) -> int:
        """Return how long a member has been silent in this leadership."""
        turns = turn - self._heard.get(node, turn)
        return max(turns, self.silent_after) if node in self._gone else turns

    def answers(self, node: NodeId, turn: int) -> bool:
        """Return whether a member has answered lately."""
        return self.silent_turns(node, turn) < self.silent_after

    def total_silent_turns(self, node: NodeId, turn: int) -> int:
        """Return how long a silent member has been so, earlier leaderships included.

        When a voter is missing, every hiccup of another one costs the leader its role. Without the
        sum, no leader would last long enough to replace the missing voter.
        """
        turns = self.silent_turns(node, turn)
        return turns + self._before[node] if turns >= self.silent_after else turns


def rebalance(
    state: ClusterState,
    *,
    collections: AbstractSet[str],
    live: AbstractSet[NodeId],
    sole_owner: NodeId | None = None,
) -> Assign | None:
    """Return the command that distributes `collections`, or None if all is well.

    All members own equally many, give or take one, or `sole_owner` owns all of them. As few
    collections as possible move. Only members of `state` that are `live` get any. A live owner that
    has left the group hands over all that it owns. Without a live member nothing changes.
    """
    allowed = live if sole_owner is None else live & {sole_owner}
    workers = sorted(allowed & state.members.keys())
    grants: dict[str, NodeId] = {}
    handovers: dict[str, NodeId] = {}
    held = {name: _holder(state.assignments.get(name), live) for name in sorted(collections)}
    for name, worker in _targets(held, workers).items():
        assignment = state.assignments.get(name)
        if assignment is None or assignment.owner not in live:
            grants[name] = worker
        elif worker == assignment.owner:
            if assignment.heir is not None:
                grants[name] = worker  # the heir is gone or has enough, so the owner keeps it
        elif worker != assignment.heir:
            handovers[name] = worker
    withdrawn = frozenset(state.assignments.keys() - collections)
    if not (grants or handovers or withdrawn):
        return None
    return Assign(revision=state.revision, grants=grants, handovers=handovers, withdrawn=withdrawn)


def _holder(assignment: Assignment | None, live: AbstractSet[NodeId]) -> NodeId | None:
    """Return the live member that has a collection, or will have it after its handover."""
    if assignment is None:
        return None
    if assignment.heir in live:
        return assignment.heir
    return assignment.owner if assignment.owner in live else None


def _targets(held: Mapping[str, NodeId | None], workers: Sequence[NodeId]) -> Mapping[str, NodeId]:
    if not workers:
        return {}
    held_by = {
        worker: [name for name, holder in held.items() if holder == worker] for worker in workers
    }
    least, extra = divmod(len(held), len(workers))
    targets: dict[str, NodeId] = {}
    vacancies: list[NodeId] = []
    # The busiest get the extra collections, so that fewer move.
    for rank, worker in enumerate(sorted(workers, key=lambda worker: -len(held_by[worker]))):
        quota = least + (rank < extra)
        targets |= dict.fromkeys(held_by[worker][:quota], worker)
        vacancies += [worker] * (quota - len(held_by[worker]))
    free = [name for name in held if name not in targets]
    return targets | dict(zip(free, sorted(vacancies), strict=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class Follower:
    """What the leader knows about another member."""

    silent_s: float
    """Seconds since its last answer."""
    is_caught_up: bool
    """Whether it has all committed entries."""


def next_change(
    configuration: Configuration,
    *,
    size: int,
    node: NodeId,
    followers: Mapping[NodeId, Follower],
    newcomers: Mapping[NodeId, str],
    names: Mapping[NodeId, str],
    answers_within_s: float,
) -> Change | None:
    """Return the next change that the leader `node` should make, or None.

    `followers` has all other members of `configuration`. `newcomers` has the names of nodes that
    sent a Hello lately, and `names` those of members. A learner that has been silent for
    `answers_within_s` isn't ready. A voter that has been silent for as long is replaced at once by
    a learner of the same name: its instance has come back with an empty disk.
    """
    names = {**names, **newcomers}
    learners = sorted(configuration.learners)
    ready = [
        learner
        for learner in learners
        if followers[learner].is_caught_up and followers[learner].silent_s < answers_within_s
    ]
    if ready and len(configuration.voters) < size:
        return Promote(ready[0])
    ready_names = {names.get(learner) for learner in ready} - {None}
    may_lack_one = bool(ready) or len(configuration.voters) > size
    others = sorted(configuration.voters - {node})
    for voter in sorted(others, key=lambda it: followers[it].silent_s, reverse=True):
        has_namesake = names.get(voter) in ready_names
        patience_s = answers_within_s if has_namesake else GIVEN_UP_AFTER_S
        if may_lack_one and followers[voter].silent_s >= patience_s:
            return Remove(voter)
    for newcomer in sorted(newcomers.keys() - configuration.members):
        return AddLearner(newcomer)
    for learner in learners:
        # A learner that was just added has never answered, but still sends Hello.
        if learner not in newcomers and followers[learner].silent_s >= GIVEN_UP_AFTER_S:
            return Remove(learner)
    return None
