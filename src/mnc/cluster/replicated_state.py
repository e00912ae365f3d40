"""The replicated state: the members, and which of them owns which collection. Pure.

Every member applies the same commands in the same order, so all have the same state. A command may
arrive late or more than once. So it names the incarnation, epoch or revision that it is meant for,
and changes nothing if that has passed. `Proposals` repeats the commands of an instance until the
state shows their effect, because one may get lost on its way into the log.

A new command, or a new meaning of an old one, needs a new version.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import assert_never, get_args

from mnc.cluster.messages import VERSION, read, versioned, write
from mnc.json_text import to_json
from mnc.model import Epoch
from mnc.raft import NodeId


@dataclass(frozen=True, slots=True, kw_only=True)
class Join:
    """Ask for collections. A new process of a node replaces the one before.

    A late command may bring back an old process, so a process that doesn't find its own incarnation
    in the state joins again.
    """

    node: NodeId
    name: str
    incarnation: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    """Ask for no more collections. The node keeps its own until it has released them."""

    node: NodeId
    incarnation: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Assign:
    """Change the owners of collections, if the state still has this revision. See `rebalance`."""

    revision: int
    grants: Mapping[str, NodeId] = field(default_factory=dict)
    """The new owner of each collection, from now on and with a new epoch."""
    handovers: Mapping[str, NodeId] = field(default_factory=dict)
    """The heir of each collection. Without an owner, there is nothing to hand over."""
    withdrawn: frozenset[str] = frozenset()
    """Collections that `mnc` no longer publishes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Release:
    """End an epoch: its owner has stored all that it read, and will write no more."""

    collection: str
    node: NodeId
    epoch: Epoch


Command = Assign | Join | Leave | Release


def encode_command(command: Command) -> bytes:
    """Write a command for the log."""
    return write({"version": VERSION, type(command).__name__: command})


def decode_command(data: bytes) -> Command:
    """Read a command. Raises ClusterError if this version of mnc doesn't know it.

    Then the member has to stop, because skipping a command would make its state differ from that of
    the others. So a leader decodes a command BEFORE it proposes it: a dropped proposal does no
    harm, but an unreadable entry in the log stops members.
    """
    with versioned(data) as document:
        (kind,) = (kind for kind in get_args(Command) if kind.__name__ in document)
        command: Command = read(kind, document[kind.__name__])
        return command


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """An instance that can own collections."""

    name: str
    """The instance's name for people."""
    incarnation: str
    """A unique name of its process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """A member's right to publish a collection."""

    owner: NodeId
    epoch: Epoch
    """Higher than that of any earlier owner."""
    heir: NodeId | None = None
    """The next owner, which waits until `owner` has released the collection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterState:
    """The replicated state.

    Invariants: `next_epoch` is above every epoch in `assignments`. No owner is its own heir.
    """

    generation: int
    next_epoch: int
    """The epoch of the next new owner. It must be higher than all that earlier groups have left in
    the stream, so the first group begins with the milliseconds since 1970, or after the highest
    stored epoch if that is later."""
    revision: int = 0
    """How many commands have had an effect."""
    members: Mapping[NodeId, Member] = field(default_factory=dict)
    """The instances that have joined and not left."""
    assignments: Mapping[str, Assignment] = field(default_factory=dict)
    """By collection. The others have no owner."""

    def name_of(self, node: NodeId) -> str | None:
        """Return a member's name for people, or None if the node hasn't joined."""
        return self.members[node].name if node in self.members else None

    def owned_by(self, node: NodeId) -> Mapping[str, Assignment]:
        """Return the collections of a node, including those that it is releasing."""
        return {name: each for name, each in self.assignments.items() if each.owner == node}


def carried_over(state: ClusterState, generation: int, *, first_epoch: int) -> ClusterState:
    """Return the first state of a group that replaces one with `state`.

    The owners stay the same, but get new epochs, because the old group may still be at work. Epochs
    begin at `first_epoch` or after those of `state`, whichever is higher.
    """
    draft = _Draft(state)
    draft.next_epoch = max(state.next_epoch, first_epoch)
    draft.grant({name: assignment.owner for name, assignment in state.assignments.items()})
    return draft.finished(generation)


def apply(state: ClusterState, *commands: Command) -> ClusterState:
    """Return the state after `commands`, or `state` itself if none of them has an effect.

    Each call copies the state, so apply commands that are committed together in one call.
    """
    draft = _Draft(state)
    for command in commands:
        match command:
            case Join():
                has_changed = draft.join(command)
            case Leave():
                has_changed = draft.leave(command)
            case Assign():
                has_changed = draft.assign(command)
            case Release():
                has_changed = draft.release(command)
            case _:
                assert_never(command)
        draft.revision += has_changed
    return state if draft.revision == state.revision else draft.finished(state.generation)


class _Draft:
    """A copy of a state that commands change. Each returns whether it had an effect."""

    def __init__(self, state: ClusterState) -> None:
        self.next_epoch = state.next_epoch
        self.revision = state.revision
        self.members = dict(state.members)
        self.assignments = dict(state.assignments)

    def finished(self, generation: int) -> ClusterState:
        return ClusterState(generation=generation, **vars(self))

    def join(self, command: Join) -> bool:
        member = Member(name=command.name, incarnation=command.incarnation)
        known = self.members.get(command.node)
        self.members[command.node] = member
        return known != member

    def leave(self, command: Leave) -> bool:
        member = self.members.get(command.node)
        if member is None or member.incarnation != command.incarnation:
            return False
        del self.members[command.node]
        return True

    def assign(self, command: Assign) -> bool:
        if command.revision != self.revision:
            return False
        withdrawn = command.withdrawn & self.assignments.keys()
        for name in withdrawn:
            del self.assignments[name]
        heirs = {
            name: heir
            for name, heir in command.handovers.items()
            if (assignment := self.assignments.get(name)) is not None
            and heir in self.members
            and heir not in (assignment.owner, assignment.heir)
        }
        for name, heir in heirs.items():
            self.assignments[name] = replace(self.assignments[name], heir=heir)
        owners = {name: node for name, node in command.grants.items() if node in self.members}
        self.grant(owners)
        return bool(withdrawn or heirs or owners)

    def release(self, command: Release) -> bool:
        assignment = self.assignments.get(command.collection)
        ended = command.node, command.epoch
        if assignment is None or (assignment.owner, assignment.epoch) != ended:
            return False
        if assignment.heir is not None and assignment.heir in self.members:
            self.grant({command.collection: assignment.heir})
        else:
            del self.assignments[command.collection]
        return True

    def grant(self, owners: Mapping[str, NodeId]) -> None:
        """Give collections to owners, sorted so that all members assign the same epochs."""
        for epoch, name in enumerate(sorted(owners), self.next_epoch):
            self.assignments[name] = Assignment(owner=owners[name], epoch=Epoch(epoch))
        self.next_epoch += len(owners)


def encode_state(state: ClusterState) -> bytes:
    """Write a state for a Raft snapshot."""
    fields = {
        "generation": state.generation,
        "next_epoch": state.next_epoch,
        "revision": state.revision,
        "members": state.members,
        "shares": state.assignments,
    }
    return to_json({"version": VERSION, "state": fields})


def decode_state(data: bytes) -> ClusterState:
    """Read a state. Raises ClusterError if this version of mnc doesn't know its format."""
    with versioned(data) as document:
        fields = document["state"]
        return read(ClusterState, {**fields, "assignments": fields["shares"]})


_REPEAT_TURNS = 4
"""How soon a command without effect is repeated."""

_MAX_RELEASES = 64
"""How many releases are proposed at a time. The leader's inbox has room for 256 messages, and must
not lose the answers to its heartbeats."""


class Proposals:
    """What one process proposes: that it joins or leaves, and what it has released."""

    def __init__(self, node: NodeId, member: Member) -> None:
        self._node = node
        self._member = member
        self._is_leaving = False
        self._published: set[tuple[str, Epoch]] = set()
        self._released: dict[tuple[str, Epoch], None] = {}
        """In order. `_lacking` removes those that the state shows."""
        self._proposed: dict[Command, int] = {}
        """With the turn of the last attempt."""

    def has_joined(self, state: ClusterState) -> bool:
        """Return whether this process is a member, and can own collections."""
        return state.members.get(self._node) == self._member

    def owned(self, state: ClusterState) -> Mapping[str, Epoch]:
        """Return the collections that this process should publish, with their epochs."""
        if not self.has_joined(state):
            return {}
        mine = state.owned_by(self._node)
        return {name: each.epoch for name, each in mine.items() if each.heir is None}

    def note_published(self, owned: Mapping[str, Epoch]) -> None:
        """Note which collections this process publishes. It will release them itself."""
        self._published.update(owned.items())

    def release(self, collection: str, epoch: Epoch) -> None:
        """Propose that this process has finished its work on a collection."""
        self._released[collection, epoch] = None

    def release_unknown(self, state: ClusterState) -> None:
        """Release what this process owns according to the group, but has never published.

        An earlier process on this disk may have ended in the middle of a handover.
        """
        mine = {(name, each.epoch) for name, each in state.owned_by(self._node).items()}
        self._published &= mine
        if self._is_leaving or self.has_joined(state):
            unknown = mine - self._published - set(self.owned(state).items())
            self._released.update(dict.fromkeys(sorted(unknown)))

    def leave(self) -> None:
        """Propose to leave the group."""
        self._is_leaving = True

    def forget(self) -> None:
        """Repeat all commands soon, because the leader that had them is gone."""
        self._proposed.clear()

    def due(self, state: ClusterState, turn: int) -> Sequence[Command]:
        """Return the commands to propose in this turn."""
        proposed, self._proposed = self._proposed, {}
        commands = []
        for command in self._lacking(state):
            proposed_at = proposed.get(command, turn - _REPEAT_TURNS)
            if turn - proposed_at >= _REPEAT_TURNS:
                commands.append(command)
                proposed_at = turn
            self._proposed[command] = proposed_at
        return commands

    def _lacking(self, state: ClusterState) -> Iterator[Command]:
        """Yield the commands whose effect the state lacks, with a limited number of releases."""
        incarnation = self._member.incarnation
        if self.has_joined(state):
            if self._is_leaving:
                yield Leave(node=self._node, incarnation=incarnation)
        elif not self._is_leaving:
            yield Join(node=self._node, name=self._member.name, incarnation=incarnation)
        lacking, known = [], []
        for released in self._released:
            name, epoch = released
            assignment = state.assignments.get(name)
            if assignment is None or (assignment.owner, assignment.epoch) != (self._node, epoch):
                known.append(released)
                continue
            lacking.append(Release(collection=name, node=self._node, epoch=epoch))
            if len(lacking) == _MAX_RELEASES:
                break
        for released in known:
            del self._released[released]
        yield from lacking
