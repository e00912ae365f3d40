"""Which collections a leader assigns, what is known of all, and when a lane starts again."""

from mnc.cluster.replicated_state import Assignment, ClusterState, Member
from mnc.cluster.status import ClusterView
from mnc.config import Selections
from mnc.model import Epoch, GroupId
from mnc.raft import Configuration, NodeId, Role, SoftState
from mnc.service.cluster_member import WatchedCollections, other_collections

_SELECTIONS = Selections.of(["users", "orders_*", "!orders_old"], home="shop")


class FakeDiscovery:
    """Counts how often it lists or checks collections."""

    selections = _SELECTIONS

    def __init__(self, known, released=()):
        self.found = known
        self.listed = self.checked = 0
        self._released = released

    @property
    def known(self):
        self.listed += 1
        return set(self.found)

    def is_released(self, name):
        self.checked += 1
        return name in self._released


def test_a_new_leader_keeps_collections_that_still_match():
    """It hasn't found anything itself yet, so it relies on its predecessor."""
    watched = WatchedCollections(FakeDiscovery({"users"}, released={"orders_2"}))
    shared = {"users", "orders_1", "orders_2", "orders_old", "movies"}
    assert watched.given(shared) == {"users", "orders_1"}


def test_collections_are_only_listed_after_a_change():
    """Listing 20,000 at each of the leader's polls would take 5 % of a core."""
    discovery = FakeDiscovery({"users"})
    watched = WatchedCollections(discovery)
    assert watched.given(set()) == watched.given({"users"}) == {"users"}
    assert discovery.listed == 1
    discovery.found = {"users", "orders_1"}
    watched.note_change()
    assert watched.given({"users"}) == {"users", "orders_1"}


def test_thousands_of_undiscovered_collections_are_checked_in_portions():
    """A failover doesn't wait for the checks, yet each released collection is found."""
    names = [f"orders_{number}" for number in range(5000)]
    discovery = FakeDiscovery(set(), released=set(names[::2]))
    watched = WatchedCollections(discovery)
    shared = watched.given(set(names))
    assert discovery.checked == 1000
    for _ in range(4):
        shared = watched.given(shared)
    assert shared == set(names[1::2])


A, B, C = map(NodeId, "abc")


def known_to_a(**owners):
    return ClusterView(
        node=A,
        group=GroupId("group"),
        soft_state=SoftState(term=1, role=Role.LEADER, leader=A),
        commit_index=1,
        configuration=Configuration(voters=frozenset({A, B, C})),
        state=ClusterState(
            generation=1,
            next_epoch=8,
            members={B: Member(name="mnc-1", incarnation="i")},
            assignments={
                name.replace("__", "."): Assignment(owner=owner, epoch=Epoch(1))
                for name, owner in owners.items()
            },
        ),
    )


def merged(view, answers):
    """Return the status of the other instances' collections by name."""
    return {it["collection"]: it for it in other_collections(view, answers, home="shop")}


def status(name, **other):
    return {"collection": name, "state": "capturing", "reason": None, "lag_s": 0.1, **other}


def test_each_owner_speaks_for_its_collections():
    """What another instance says of them is outdated, and one's own are left out."""
    view = known_to_a(users=B, crm__users=C, orders=A)
    paused = status("crm.users", state="paused")
    answers = {B: [status("shop.users"), status("crm.users")], C: [paused]}
    assert merged(view, answers) == {
        "crm.users": {**paused, "owner": "c"},
        "shop.users": {**status("shop.users"), "owner": "mnc-1"},
    }


def test_a_silent_owner_is_named():
    """Its collections aren't left out, because their state matters most then."""
    (found,) = merged(known_to_a(users=B), {C: []}).values()
    assert (found["state"], found["owner"]) == ("unknown", "mnc-1")
    assert "the owner, mnc-1, doesn't answer; if this persists" in found["reason"]
    assert [it["level"] for it in found["troubles"]] == ["warning"]  # the collection may be well


def test_a_new_owner_is_starting():
    """It has answered before it heard of the collection."""
    (found,) = merged(known_to_a(users=B), {B: []}).values()
    assert (found["state"], found["reason"]) == ("starting", "shop.users is starting")
