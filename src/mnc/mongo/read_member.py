"""The member of a replica set that changes and documents are read from.

The read preference in MONGO_URI says which members may be read. pymongo would choose one for every
command, but a cursor exists only on the member that has opened it. So a `ReadMember` chooses one
for several commands, and says when another one has become better. It knows that from what the
members say of the set every second. pymongo asks them anyway, so listening costs next to nothing,
and the user needs no privilege.

A secondary can be behind. That delays events but loses none, because positions are times of the
oplog, which all members share. What has to be exact doesn't depend on the chosen member:

- Documents are read at a majority, and not before the member has reached a certain time.
- A new position is the primary's, because a member that is behind would begin earlier.
- Changes are lost only if no member has them. A new one has a short oplog and no images of earlier
  changes, also after it has become the primary. So all others are tried, whatever the preference.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import structlog
from bson.timestamp import Timestamp
from pymongo.monitoring import (
    ServerHeartbeatFailedEvent,
    ServerHeartbeatListener,
    ServerHeartbeatStartedEvent,
    ServerHeartbeatSucceededEvent,
)
from pymongo.read_preferences import Nearest, ReadPreference, SecondaryPreferred
from pymongo.server_description import ServerDescription
from pymongo.server_selectors import Selection
from pymongo.topology_description import TopologyDescription

from mnc.errors import Reason
from mnc.mongo.failures import not_a_member

if TYPE_CHECKING:
    from pymongo.read_preferences import _ServerMode as Preference

Address = tuple[str, int | None]

_Place = Address | int | None
"""A member, or behind a mongos the mode of a read preference."""

LOAD_BALANCER: Final = "LoadBalancer"
"""What pymongo calls a server that it reaches with loadBalanced=true, which is always a mongos."""

ROUTERS: Final = ("Mongos", LOAD_BALANCER)

_ROUTES: Final[Mapping[_Place, Preference]] = {
    it.mode: it for it in (ReadPreference.PRIMARY, ReadPreference.SECONDARY_PREFERRED)
}
"""What leads to other members behind a mongos. Some shards may have no secondary."""

_LATE_S: Final = 15.0
"""How far a member may be behind others. An idle primary writes every ten seconds, so members that
are up to date can seem to differ by that much."""

_NEAR_S: Final = 0.015
"""How much longer the way to a member may be than to the nearest one, as for any client of MongoDB.
Everything reads the same one of these members, so that a snapshot needn't wait until its member has
what the change stream has reported from another one."""


class ReadMember(Nearest):
    """A read preference that sends several commands to the same member.

    The first command chooses it. Behind a mongos there is nothing to choose: the preference is
    passed on to the shards.
    """

    def __init__(self, preference: Preference) -> None:
        super().__init__()
        self._preference = preference
        self._detour: Preference | None = None
        """Replaces the preference while another member is read for what the preferred one lacks."""
        self._address: Address | None = None
        self._tried: dict[_Place, float] = {}
        """Where the next changes were looked for, and the part of them that was missing there."""
        self._best: tuple[Address, TopologyDescription] | None = None
        """The last choice of `is_outdone`, which holds until pymongo replaces its description."""

    @property
    def document(self) -> dict[str, Any]:
        """The read preference, as commands contain it."""
        return self._current.document

    def __repr__(self) -> str:
        """Return the read preference, which pymongo's errors quote."""
        return repr(self._current)

    def __call__(self, selection: Selection) -> Selection:
        """Return the member for the next command; none if there is none that matches."""
        # Of all members: a retry leaves out the one that has the cursor.
        known = selection.topology_description.known_servers
        found = [it for it in known if it.address == self._address]
        if found:
            return selection.with_server_descriptions(found)
        chosen = _choose(selection, preference=self._current)
        self._address = chosen[0].address if chosen else None
        return chosen

    def is_outdone(self, topology: TopologyDescription) -> bool:
        """Return whether this member should be left, because it is late or doesn't match now."""
        if self._address is None or self._detour is not None:
            return False
        if self._best == (self._address, topology):
            return False
        choose = partial(_choose, preference=self._current, chosen=self._address)
        best = topology.apply_selector(choose)
        if best:
            self._best = best[0].address, topology
            return best[0].address != self._address
        # Then events wait for a member that matches, and the next command says which is missing.
        return any(it.address == self._address for it in topology.known_servers)

    def round_trip_s(self, topology: TopologyDescription) -> float:
        """Return the round-trip time of heartbeats to this member; infinite if it is unknown."""
        times = [
            # The minimum of the last ten ignores pauses of this process, but needs two heartbeats.
            it.min_round_trip_time or it.round_trip_time
            for it in topology.known_servers
            if self._address in (None, it.address)
        ]
        return min(filter(None, times), default=inf)

    def pinned(self) -> ReadMember:
        """Return a read preference for the current member, which doesn't follow later changes."""
        pinned = ReadMember(ReadPreference.NEAREST)
        pinned._address = self._address
        return pinned

    def choose_again(self) -> None:
        """Let the next command choose."""
        self._address = None

    def leave(self, topology: TopologyDescription, *, missing: float = inf) -> bool:
        """Read elsewhere from the next command on, because the next changes are missing here.

        `missing` is the part of them that is. Returns False if no other member has more of them.
        """
        servers = topology.known_servers
        if any(it.server_type_name in ROUTERS for it in servers):
            here: _Place = self._current.mode
            places: Sequence[_Place] = list(_ROUTES)
        else:
            here = self._address
            matching = topology.apply_selector(self._preference)
            ranked = [*matching, *topology.apply_selector(ReadPreference.PRIMARY), *servers]
            places = [it.address for it in ranked if it.is_readable]
        self._tried[here] = missing
        untried = [place for place in places if place not in self._tried]
        best = untried[0] if untried else min(self._tried, key=self._tried.__getitem__)
        if self._tried.get(best, 0.0) >= missing:
            return False
        if isinstance(best, int):
            self._detour = _ROUTES.get(best, self._preference)
        else:
            self._address, self._detour = best, ReadPreference.NEAREST
        return True

    def go_on(self, *, has_caught_up: bool) -> None:
        """Note that changes were read; follow the preference again if there are no more now."""
        self._tried.clear()
        if has_caught_up:
            self._detour = None

    @property
    def _current(self) -> Preference:
        return self._preference if self._detour is None else self._detour


def why_late(topology: TopologyDescription, preference: Preference) -> Reason | None:
    """Return a sentence if all members that match a read preference are behind the primary."""
    best = topology.apply_selector(partial(_choose, preference=preference))
    primary = topology.apply_selector(ReadPreference.PRIMARY)
    if not best or not primary:
        return None
    late_s = _written_at_s(primary[0]) - _written_at_s(best[0])
    if late_s <= _LATE_S + topology.heartbeat_frequency:
        return None
    host, port = best[0].address
    return Reason(
        f"MongoDB's member {host}:{port} is {late_s:.0f} s behind the primary, and so are events",
        "rs.status() may say why, or let readPreference in MONGO_URI match other members, too",
    )


def _choose(
    selection: Selection, *, preference: Preference, chosen: Address | None = None
) -> Selection:
    """Return the best member that matches a preference: `chosen`, or else one of the nearest."""
    found = preference(selection).server_descriptions
    primary = selection.primary
    if not found and primary is not None and len(primary.all_hosts) == 1:
        found = [primary]  # without other members, there is nothing to spare it for
    # With secondaryPreferred, the primary is better than secondaries that are late.
    spare = [primary] if primary and isinstance(preference, SecondaryPreferred) else []
    newest_s = max(map(_written_at_s, [*found, *spare]), default=0.0)
    in_time = [
        it
        for it in found
        if newest_s - _written_at_s(it) <= _LATE_S + selection.heartbeat_frequency
    ] or spare
    nearest_s = min(map(_distance_s, in_time), default=0.0)
    near = [it for it in in_time if _distance_s(it) <= nearest_s + _NEAR_S]
    kept = [it for it in in_time if it.address == chosen]
    best = kept or sorted(near, key=lambda it: it.address)[:1]
    return selection.with_server_descriptions(best)


def _written_at_s(member: ServerDescription) -> float:
    return member.last_write_date or 0.0


def _distance_s(member: ServerDescription) -> float:
    return member.round_trip_time or 0.0


_STUCK_S: Final = 15.0
"""How long a majority may get none of the later writes before that is reported. An idle primary
writes every ten seconds, so a majority that is only slow advances meanwhile."""

_SLOW_S: Final = 2.0
"""How long a majority may need for writes before people are warned."""


class MajorityWait(NamedTuple):
    """How long a majority of the members needs to get a write of the primary.

    It is too low by up to a second, the time between two replies.
    """

    write: Timestamp
    """The write that is measured."""
    seen_at: float
    waited_s: float = 0.0
    """For how long the majority has lacked it."""
    previous_s: float = 0.0
    """How long the majority lacked the one that was measured before."""


def majority_wait(
    hello: Mapping[str, Any], before: MajorityWait | None, *, now: float
) -> MajorityWait | None:
    """Return the wait after a primary's next reply to `hello`, or None if that doesn't say."""
    written = hello.get("lastWrite", {})
    if "majorityOpTime" not in written:
        return None
    if before is not None and written["majorityOpTime"]["ts"] < before.write:
        return before._replace(waited_s=now - before.seen_at)
    previous_s = 0.0 if before is None else before.waited_s
    return MajorityWait(written["opTime"]["ts"], now, previous_s=previous_s)


class CommitPoint(NamedTuple):
    """The newest write that a majority of the members has. Change streams end there."""

    time: Timestamp
    overtaken_at: float | None = None
    """When the primary got a later write; None if it has none."""
    stuck_s: float = 0.0
    """For how long a majority has got none of the later writes."""


def commit_point(
    hello: Mapping[str, Any], before: CommitPoint | None, *, now: float
) -> CommitPoint | None:
    """Return the commit point in a primary's next reply to `hello`, or None if it has none."""
    late_s = majority_lag_s(hello)
    if late_s is None:
        return None
    found = CommitPoint(hello["lastWrite"]["majorityOpTime"]["ts"])
    if late_s == 0:
        return found
    if before is None:
        # A majority may be about to get the writes, so only the next reply shows if it is stuck.
        return found._replace(overtaken_at=now - late_s)
    if before.time != found.time or before.overtaken_at is None:
        return found._replace(overtaken_at=now)
    return before._replace(stuck_s=now - before.overtaken_at)


def majority_lag_s(hello: Mapping[str, Any]) -> float | None:
    """Return how old the newest write is that a majority has; 0 if there are no later ones.

    Returns None if the server doesn't say, as outside of a replica set.
    """
    written = hello.get("lastWrite", {})
    if "majorityOpTime" not in written:
        return None
    if written["opTime"]["ts"] <= written["majorityOpTime"]["ts"]:
        return 0.0
    return float((hello["localTime"] - written["majorityWriteDate"]).total_seconds())


class ReplicaSet(ServerHeartbeatListener):
    """Listens to pymongo's heartbeats, in the threads of its monitors."""

    def __init__(self, *, restarted: Callable[[Address], None]) -> None:
        """`restarted` is called in these threads, up to a second after a server's restart."""
        self._restarted = restarted
        self._processes: dict[Address, object] = {}
        """The id of each server's process, also of those that don't answer now."""
        self._hellos: dict[object, Mapping[str, Any]] = {}
        """The last reply of each server that answers, by its address."""
        self._majorities: dict[object, tuple[CommitPoint, MajorityWait]] = {}
        """As the primary says; its address is the key."""
        self._missed: Timestamp | None = None
        """The commit point that the log calls late."""

    def why_no_primary(self, of: str | None = None) -> Reason | None:
        """Return why none of the servers that answer is a member of the set `of`, or of any."""
        reasons = [not_a_member(hello, of) for hello in list(self._hellos.values())]
        return reasons[0] if reasons and all(reasons) else None

    def missing_majority(self) -> Reason | None:
        """Return a sentence if changes wait for a majority, or None."""
        stuck_s = max((point.stuck_s for point, _ in list(self._majorities.values())), default=0.0)
        return _describe(stuck_s) if stuck_s >= _STUCK_S else None

    def warnings(self) -> Sequence[Reason]:
        """Return a sentence if changes come late because a majority gets them late."""
        waits = [wait for _, wait in list(self._majorities.values())]
        late_s = max((max(wait.waited_s, wait.previous_s) for wait in waits), default=0.0)
        if late_s < _SLOW_S or self.missing_majority() is not None:
            return ()
        return [
            Reason(
                f"events are at least {late_s:.0f} s late because a majority of MongoDB's members "
                "gets changes that late, which writers with w:1 don't notice",
                "rs.printSecondaryReplicationInfo() shows the members that are behind",
            )
        ]

    def started(self, event: ServerHeartbeatStartedEvent) -> None:
        """See `ServerHeartbeatListener`."""

    def succeeded(self, event: ServerHeartbeatSucceededEvent) -> None:
        """See `ServerHeartbeatListener`."""
        address, hello = event.connection_id, event.reply.document
        self._hellos[address] = hello
        process = hello.get("topologyVersion", {}).get("processId")
        if self._processes.get(address) not in (None, process):
            self._restarted(address)
        self._processes[address] = process
        point, wait = self._majorities.get(address, (None, None))
        point = commit_point(hello, point, now=time.monotonic())
        wait = majority_wait(hello, wait, now=time.monotonic())
        if point is None or wait is None or not event.reply.is_writable:
            self._majorities.pop(address, None)
            return
        self._majorities[address] = point, wait
        self._log(point)

    def failed(self, event: ServerHeartbeatFailedEvent) -> None:
        """See `ServerHeartbeatListener`."""
        self._hellos.pop(event.connection_id, None)
        self._majorities.pop(event.connection_id, None)

    def _log(self, point: CommitPoint) -> None:
        if self._missed is None and point.stuck_s >= _STUCK_S:
            self._missed = point.time
            structlog.get_logger().warning("mongo.majority_missing", error=_describe(point.stuck_s))
        elif self._missed is not None and point.time > self._missed:
            self._missed = None
            structlog.get_logger().info("mongo.majority_back")


def _describe(stuck_s: float) -> Reason:
    return Reason(
        f"MongoDB has reported no changes for {stuck_s:.0f} s, because no majority of its replica "
        "set has them",
        "start the members that are down or far behind, as rs.status() shows",
    )
