"""Which replica set member mnc reads from, and when it switches to another."""

from datetime import datetime, timedelta
from functools import partial

import pytest
from pymongo.hello import Hello
from pymongo.read_preferences import Nearest, Primary, Secondary, SecondaryPreferred
from pymongo.server_description import ServerDescription
from pymongo.server_type import SERVER_TYPE
from pymongo.synchronous.settings import TopologySettings
from pymongo.topology_description import TOPOLOGY_TYPE, TopologyDescription

from mnc.mongo.connection.read_member import ReadMember, why_late

_NOW = datetime(2026, 3, 2, 9, 14)  # noqa: DTZ001 - as pymongo decodes it


def member(name, *, is_primary=False, behind_s=0.0, rtt_s=0.001, tags=None):
    """Return what pymongo knows of a member of a set with the members a, b and c."""
    hello = {
        "ok": 1,
        "setName": "rs",
        "hosts": ["a:1", "b:1", "c:1"],
        "isWritablePrimary": is_primary,
        "secondary": not is_primary,
        "maxWireVersion": 21,
        "tags": tags or {},
        "lastWrite": {"lastWriteDate": _NOW - timedelta(seconds=behind_s)},
    }
    return ServerDescription((name, 1), Hello(hello), rtt_s)


def known(*members):
    has_primary = any(it.server_type == SERVER_TYPE.RSPrimary for it in members)
    kind = TOPOLOGY_TYPE.ReplicaSetWithPrimary if has_primary else TOPOLOGY_TYPE.ReplicaSetNoPrimary
    servers = {it.address: it for it in members}
    return TopologyDescription(kind, servers, "rs", None, None, TopologySettings())


def chosen(read, topology):
    found = topology.apply_selector(read)
    return found[0].address[0] if found else None


PRIMARY = member("a", is_primary=True)


@pytest.mark.parametrize(
    ("preference", "name"),
    [
        (Primary(), "a"),
        (Secondary(), "c"),
        (SecondaryPreferred(), "c"),
        (Secondary(tag_sets=[{"use": "analytics"}]), "b"),
        (Secondary(tag_sets=[{"use": "unknown"}]), None),
        (Nearest(), "c"),
    ],
    ids=str,
)
def test_the_nearest_member_that_matches_the_read_preference_is_chosen(preference, name):
    """The read preference lets an operator decide which replica set members carry the load."""
    tagged = member("b", rtt_s=0.04, tags={"use": "analytics"})
    topology = known(member("a", is_primary=True, rtt_s=0.03), tagged, member("c"))
    assert chosen(ReadMember(preference), topology) == name


def test_all_readers_choose_the_same_member_when_latencies_are_similar():
    """Change streams and snapshots each pick a replica set member, and should pick the same one.

    A snapshot would have to wait if its member lagged behind the change stream's member.
    """
    for ways_s in ((0.001, 0.002), (0.002, 0.001)):
        near = [member(name, rtt_s=rtt_s) for name, rtt_s in zip("bc", ways_s, strict=True)]
        assert chosen(ReadMember(Secondary()), known(PRIMARY, *near)) == "b"


def test_a_reader_keeps_its_member_when_another_member_becomes_nearer():
    """`mnc` keeps reading from a replica set member even if another one now has a lower latency.

    Switching would mean reopening the cursor, and latencies fluctuate constantly.
    """
    read = ReadMember(Secondary())
    assert chosen(read, known(PRIMARY, member("b"), member("c", rtt_s=0.1))) == "b"
    nearer = known(PRIMARY, member("b", rtt_s=0.1), member("c"))
    assert chosen(read, nearer) == "b"
    assert not read.has_better(nearer)


@pytest.mark.parametrize(
    "members",
    [
        [PRIMARY, member("c")],
        [member("b", is_primary=True), member("a"), member("c")],
        [PRIMARY, member("b", behind_s=40), member("c")],
    ],
    ids=["gone", "primary", "late"],
)
def test_a_reader_leaves_a_secondary_that_disappears_lags_or_becomes_primary(members):
    """With the read preference `secondary`, mnc then moves its reads to another secondary.

    That keeps events flowing, and keeps the load off the primary.
    """
    read = ReadMember(Secondary())
    assert chosen(read, known(PRIMARY, member("b"))) == "b"
    topology = known(*members)
    assert read.has_better(topology)
    read.choose_again()
    assert chosen(read, topology) in {"a", "c"}
    assert not read.has_better(topology)


@pytest.mark.parametrize(
    ("preference", "chosen_from", "left"),
    [
        (Primary(), known(PRIMARY, member("b")), known(member("a"), member("b"))),
        (Secondary(), known(PRIMARY, member("b")), known(member("b", is_primary=True))),
    ],
    ids=["no primary", "no secondary"],
)
def test_a_member_that_stops_matching_the_read_preference_is_dropped_even_if_no_other_matches(
    preference, chosen_from, left
):
    """With the read preference `primary`, for example, mnc stops reading a primary that steps down.

    That applies even if no new primary is elected. The next read then fails with an error that says
    that no member matches. Otherwise mnc would silently keep reading from a member that the
    operator has ruled out.
    """
    read = ReadMember(preference)
    chosen(read, chosen_from)
    assert read.has_better(left)


def test_a_lagging_member_is_used_if_no_other_matches_the_read_preference():
    """Late events are better than none, and `mnc status` reports the member's lag."""
    read = ReadMember(Secondary())
    topology = known(PRIMARY, member("b", behind_s=40))
    assert chosen(read, topology) == "b"
    assert not read.has_better(topology)
    assert "member b:1 is 40 s behind the primary" in why_late(topology, Secondary())


@pytest.mark.parametrize("preference", [Primary(), Secondary(), Nearest()], ids=str)
def test_a_member_ten_seconds_behind_the_primary_is_not_reported_as_lagging(preference):
    """An idle primary writes only every ten seconds, so a healthy member can seem that far back."""
    assert why_late(known(PRIMARY, member("b", behind_s=10)), preference) is None


def test_a_single_member_replica_set_is_read_regardless_of_the_read_preference():
    """The URI may come from an application that also runs against larger replica sets."""
    hello = {
        "ok": 1,
        "setName": "rs",
        "hosts": ["a:1"],
        "isWritablePrimary": True,
        "maxWireVersion": 21,
        "lastWrite": {"lastWriteDate": _NOW},
    }
    only = ServerDescription(("a", 1), Hello(hello), 0.001)
    assert chosen(ReadMember(Secondary(max_staleness=90)), known(only)) == "a"


def test_secondary_preferred_falls_back_to_the_primary_while_the_secondary_lags():
    """Events don't wait for a stalled secondary, which is preferred again once it catches up."""
    read = ReadMember(SecondaryPreferred(tag_sets=[{"use": "analytics"}]))
    tagged = partial(member, "b", tags={"use": "analytics"})
    assert chosen(read, known(PRIMARY, tagged(), member("c"))) == "b"
    late = known(PRIMARY, tagged(behind_s=40), member("c"))
    assert read.has_better(late)
    read.choose_again()
    assert chosen(read, late) == "a"
    assert read.has_better(known(PRIMARY, tagged(), member("c")))


@pytest.mark.parametrize(("preference", "names"), [(Primary(), "abc"), (Secondary(), "bca")])
def test_every_member_is_tried_when_the_preferred_member_lacks_oplog_history(preference, names):
    """`mnc` reports a position as lost only if no replica set member still has it in its oplog.

    A member that has just joined has a short oplog, even if it is the primary. After catching up on
    another member, mnc returns to the preferred one.
    """
    read = ReadMember(preference)
    topology = known(PRIMARY, member("b"), member("c"))
    first, second, third = names
    assert chosen(read, topology) == first
    for name in (second, third):
        assert read.leave(topology)
        assert chosen(read, topology) == name
    assert not read.leave(topology)
    assert not read.has_better(topology)
    read.note_progress(has_caught_up=True)
    assert read.has_better(topology)


def test_the_member_that_is_missing_the_fewest_changes_is_chosen():
    """If all replica set members lack pre- or post-images, mnc picks the one that lacks the fewest.

    mnc tries each member in turn to find out. A member has no pre- and post-images for the changes
    before its last resync.
    """
    read = ReadMember(Primary())
    topology = known(PRIMARY, member("b"), member("c"))
    assert chosen(read, topology) == "a"
    for name, missing in (("b", 0.9), ("c", 0.5), ("b", 0.8)):
        assert read.leave(topology, missing=missing)
        assert chosen(read, topology) == name
    assert not read.leave(topology, missing=0.5)


def test_missing_history_on_a_sharded_cluster_is_retried_with_secondary_preferred():
    """If a shard's primary no longer has the resume position in its oplog, a secondary still may.

    mnc can't pick a member behind a mongos, so it retries with a different read preference.
    """
    hello = {"ok": 1, "msg": "isdbgrid", "maxWireVersion": 21}
    router = ServerDescription(("a", 1), Hello(hello), 0.001)
    settings = TopologySettings()
    topology = TopologyDescription(
        TOPOLOGY_TYPE.Sharded, {router.address: router}, None, None, None, settings
    )
    read = ReadMember(Primary())
    modes = []
    while not modes or read.leave(topology):
        assert chosen(read, topology) == "a"
        modes.append(read.document["mode"])
    assert modes == ["primary", "secondaryPreferred"]
