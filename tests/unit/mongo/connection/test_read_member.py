"""Which member of a replica set is read, as its members change."""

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
def test_the_nearest_matching_member_is_read(preference, name):
    """An operator decides which members bear the load, as in an application."""
    tagged = member("b", rtt_s=0.04, tags={"use": "analytics"})
    topology = known(member("a", is_primary=True, rtt_s=0.03), tagged, member("c"))
    assert chosen(ReadMember(preference), topology) == name


def test_all_read_the_same_of_several_near_members():
    """A snapshot would have to wait if its member were behind that of the change stream."""
    for ways_s in ((0.001, 0.002), (0.002, 0.001)):
        near = [member(name, rtt_s=rtt_s) for name, rtt_s in zip("bc", ways_s, strict=True)]
        assert chosen(ReadMember(Secondary()), known(PRIMARY, *near)) == "b"


def test_a_cursor_stays_on_its_member():
    """It exists nowhere else, and another member may be nearer at any moment."""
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
def test_a_member_is_left_for_a_better_one(members):
    """Events go on, and the new primary is spared."""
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
def test_a_member_is_left_if_none_matches(preference, chosen_from, left):
    """Otherwise nobody would learn that the replica set has lost its majority."""
    read = ReadMember(preference)
    chosen(read, chosen_from)
    assert read.has_better(left)


def test_a_late_member_is_read_if_no_other_matches():
    """Late events are better than none, and `mnc status` says why they are late."""
    read = ReadMember(Secondary())
    topology = known(PRIMARY, member("b", behind_s=40))
    assert chosen(read, topology) == "b"
    assert not read.has_better(topology)
    assert "member b:1 is 40 s behind the primary" in why_late(topology, Secondary())


@pytest.mark.parametrize("preference", [Primary(), Secondary(), Nearest()], ids=str)
def test_members_that_seem_late_while_nothing_is_written_are_not(preference):
    """An idle primary writes every ten seconds."""
    assert why_late(known(PRIMARY, member("b", behind_s=10)), preference) is None


def test_the_only_member_is_read_whatever_the_preference():
    """The URI may be that of an application which runs on larger sets, too."""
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


def test_a_late_secondary_is_no_better_than_the_primary():
    """With secondaryPreferred, events needn't wait until a locked member goes on."""
    read = ReadMember(SecondaryPreferred(tag_sets=[{"use": "analytics"}]))
    tagged = partial(member, "b", tags={"use": "analytics"})
    assert chosen(read, known(PRIMARY, tagged(), member("c"))) == "b"
    late = known(PRIMARY, tagged(behind_s=40), member("c"))
    assert read.has_better(late)
    read.choose_again()
    assert chosen(read, late) == "a"
    assert read.has_better(known(PRIMARY, tagged(), member("c")))


@pytest.mark.parametrize(("preference", "names"), [(Primary(), "abc"), (Secondary(), "bca")])
def test_all_members_are_asked_for_what_one_lacks(preference, names):
    """The oplog of a member that has just joined is short, also if it is the primary."""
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


def test_the_member_that_lacks_least_is_read():
    """Where all lack images, most may have been removed everywhere."""
    read = ReadMember(Primary())
    topology = known(PRIMARY, member("b"), member("c"))
    assert chosen(read, topology) == "a"
    for name, missing in (("b", 0.9), ("c", 0.5), ("b", 0.8)):
        assert read.leave(topology, missing=missing)
        assert chosen(read, topology) == name
    assert not read.leave(topology, missing=0.5)


def test_a_mongos_asks_the_other_members_of_shards():
    """It passes the read preference on."""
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
