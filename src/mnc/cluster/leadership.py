"""What a member does and remembers only while it leads.

The pure functions of `mnc.cluster.leader_duties` make the decisions. This module gives them the
followers' state, and proposes their results.
"""

from collections.abc import Callable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass

import structlog

from mnc.cluster.clock import ANSWER_TURNS, TurnClock
from mnc.cluster.instance import Instance
from mnc.cluster.leader_duties import (
    FailureDetector,
    Follower,
    FollowerStallWatch,
    next_change,
    rebalance,
)
from mnc.cluster.replicated_state import (
    ClusterState,
    apply,
    commands_in,
    decode_command,
    encode_command,
    split,
)
from mnc.raft import NodeId, Raft, RefusedError

_TAKEOVER_S = 0.005
"""The approximate time that another instance needs to take over one collection."""

_JOIN_TURNS = 30
"""How many turns a leader delays the first assignment while live voters have yet to join."""


@dataclass(eq=False)
class Leadership:
    """The time from a member's election until it is deposed."""

    instance: Instance
    node: NodeId
    raft: Raft
    detector: FailureDetector
    clock: TurnClock
    proposed: Callable[[], None]
    """Called after each proposal, which the replica has to store and send."""

    def __post_init__(self) -> None:
        self._timing = self.instance.timing
        self._first_turn = self.clock.turn
        self._stalls = FollowerStallWatch()
        self._last_assign = 0, 0
        """The term and the index of the last Assign that this leader proposed."""
        self._last_balanced: tuple[object, ...] | None = None
        """The last arguments for which `rebalance` had nothing to do."""

    def change_members(
        self, applied: ClusterState, newcomers: Mapping[NodeId, str], departing: AbstractSet[NodeId]
    ) -> None:
        """Propose the next change of the membership; see `next_change`."""
        raft = self.raft
        change = next_change(
            raft.configuration,
            size=self.instance.size,
            node=self.node,
            followers={
                node: Follower(
                    silent_s=self.detector.total_silent_turns(node, self.clock.turn)
                    * self._timing.tick_s,
                    is_caught_up=match_index >= raft.commit_index,
                    has_joined=node in applied.members,
                )
                for node, match_index in raft.match_index.items()
            },
            newcomers=newcomers,
            names={node: member.name for node, member in applied.members.items()},
            departing=departing,
            answers_within_s=self.detector.silent_after * self._timing.tick_s,
        )
        if change is not None:
            with suppress(RefusedError):  # the last change isn't committed yet
                raft.change_membership(change)
                structlog.get_logger().info("cluster.membership_changed", change=str(change))
                self.proposed()

    def rebalance(self, applied: ClusterState) -> None:
        """Propose to assign or move collections, if any need it."""
        raft = self.raft
        self._stalls.note(raft.match_index, commit_index=raft.commit_index, turn=self.clock.turn)
        if (raft.soft_state.term, raft.applied_index) < self._last_assign:
            return  # already proposed; wait for its effect
        voters = raft.configuration.voters
        lagging = {node for node in voters if not self._keeps_up(node)}
        live = voters - {node for node in lagging if not self._is_worth_waiting_for(node, applied)}
        lagging &= live
        if self._expects_more_workers(applied, live, lagging):
            return  # otherwise many collections would soon move again
        # An Assign only applies to the revision that it was made for, so it must take into account
        # the commands that precede it in the log.
        pending = commands_in(raft.unapplied)
        state = apply(applied, *map(decode_command, pending)) if pending else applied
        collections = self.instance.wanted(state.assignments.keys())
        if self._last_balanced == (state, collections, live, lagging):
            return
        assign = rebalance(
            state,
            collections=collections,
            live=live,
            lagging=lagging,
            sole_owner=self.node if self.instance.assignment == "leader" else None,
        )
        if assign is None:
            self._last_balanced = state, collections, live, lagging
            return
        with suppress(RefusedError):
            for part in split(assign, max_bytes=self._timing.raft.max_message_bytes):
                raft.propose(encode_command(part))
            self._last_assign = raft.last_entry
            self.proposed()

    def _expects_more_workers(
        self, applied: ClusterState, live: AbstractSet[NodeId], lagging: AbstractSet[NodeId]
    ) -> bool:
        """Return whether voters are about to join a new group, or to answer a new leader."""
        led_turns = self.clock.turn - self._first_turn
        if not applied.assignments and led_turns < _JOIN_TURNS:
            return bool(lagging or live - applied.members.keys())
        may_answer = any(self.detector.answers(node, self.clock.turn) for node in lagging)
        return led_turns < ANSWER_TURNS and may_answer

    def _keeps_up(self, node: NodeId) -> bool:
        """Return whether a member would learn of a new collection promptly."""
        return node == self.node or (
            node in self.raft.in_sync and self._lag_turns(node) < self.detector.silent_after
        )

    def _lag_turns(self, node: NodeId) -> int:
        """Return for how many turns a follower has been silent, or stuck behind the log."""
        silent_turns = self.detector.silent_turns(node, self.clock.turn)
        return max(silent_turns, self._stalls.stalled_turns(node, self.clock.turn))

    def _is_worth_waiting_for(self, node: NodeId, applied: ClusterState) -> bool:
        """Return whether waiting for a lagging member is cheaper than taking over its collections.

        The member may just be slow. On an overloaded machine, each failover would add load and make
        the next member miss its heartbeats.
        """
        if node in self.detector.gone:
            return False
        lag_turns = self._lag_turns(node)
        if lag_turns < self.detector.silent_after:
            return True
        return lag_turns * self._timing.tick_s < len(applied.owned_by(node)) * _TAKEOVER_S
