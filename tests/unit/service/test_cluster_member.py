"""Which collections the leader assigns, and how the statuses of other instances are merged."""

import pytest

from mnc.cluster.replicated_state import Assignment, ClusterState, Member
from mnc.cluster.status import ClusterView
from mnc.cluster.status_exchange import Reply
from mnc.config import Selections, Settings
from mnc.model import Epoch, GroupId, Namespace
from mnc.problems import Kind, Problem
from mnc.raft import Configuration, NodeId, Role, SoftState
from mnc.service.cluster_member import AssignedKeys, WatchedCollections, other_collections
from mnc.telemetry.status import as_trouble

_SELECTIONS = Selections.of(["users", "orders_*", "!orders_old"], home="shop")


def _settings(database, collections):
    return Settings(
        mongo_uri=f"mongodb://127.0.0.1/{database}", mongo_watch_collections=collections
    )


_KEYS = AssignedKeys(_settings("shop", "users"))


class FakeDiscovery:
    """A fake discovery, built from collection keys, that counts its listings and checks."""

    def __init__(self, known, retired=(), selections=_SELECTIONS):
        self.selections = selections
        self.found = known
        self.listed = self.checked = 0
        self._retired = retired

    @property
    def known(self):
        self.listed += 1
        return {Namespace.of(key, home=self.selections.home) for key in self.found}

    def is_retired(self, namespace):
        self.checked += 1
        return namespace.key(home=self.selections.home) in self._retired


def test_a_new_leader_keeps_assigned_collections_that_still_match_the_watch_list():
    """After a failover, the new leader may not yet have found all collections that match a glob.

    The leader keeps the collections that its predecessor assigned, except those that are known to
    be dropped or are no longer watched.
    """
    watched = WatchedCollections(FakeDiscovery({"users"}, retired={"orders_2"}), _KEYS)
    shared = {"users", "orders_1", "orders_2", "orders_old", "movies"}
    assert watched.given(shared) == {"users", "orders_1"}


def test_the_leader_caches_the_list_of_collections_until_it_changes():
    """The leader regularly checks which watched collections need an owner.

    Rebuilding a list of 20,000 collections for every check would take 5% of a core.
    """
    discovery = FakeDiscovery({"users"})
    watched = WatchedCollections(discovery, _KEYS)
    assert watched.given(set()) == watched.given({"users"}) == {"users"}
    assert discovery.listed == 1
    discovery.found = {"users", "orders_1"}
    watched.note_change()
    assert watched.given({"users"}) == {"users", "orders_1"}


def test_a_new_leader_checks_inherited_collections_in_batches_of_1000():
    """A new leader checks whether the collections that its predecessor assigned have been dropped.

    Checking only 1,000 per round keeps failover fast. After five rounds, all dropped collections
    among 5,000 have been found.
    """
    names = [f"orders_{number}" for number in range(5000)]
    discovery = FakeDiscovery(set(), retired=set(names[::2]))
    watched = WatchedCollections(discovery, _KEYS)
    shared = watched.given(set(names))
    assert discovery.checked == 1000
    for _ in range(4):
        shared = watched.given(shared)
    assert shared == set(names[1::2])


def test_an_assignment_under_an_outdated_collection_name_is_ignored():
    """An instance doesn't publish a collection that is assigned to it under an outdated name.

    Names in assignments omit the default database, so when the database in MONGO_URI changes to
    `crm`, `crm.leads` becomes `leads`. Honouring both names could give the collection two owners.
    """
    keys = AssignedKeys(_settings("crm", "leads,crm.fs.files,shop.leads"))
    assert keys.owned({"crm.leads": Epoch(1)}) == {}
    epochs = {"leads": 2, "crm.leads": 1, "crm.fs.files": 3, "shop.leads": 4}
    assert keys.owned(epochs) == {
        Namespace("crm", "leads"): 2,
        Namespace("crm", "fs.files"): 3,
        Namespace("shop", "leads"): 4,
    }


@pytest.mark.parametrize(
    ("collections", "known", "wanted"),
    [
        pytest.param("crm.leads", {"leads"}, {"leads"}, id="named"),
        pytest.param("crm.*", {"leads"}, {"leads"}, id="discovered"),
        pytest.param("crm.*", set(), set(), id="not yet discovered"),
        pytest.param("*.leads", set(), set(), id="not yet discovered in all databases"),
    ],
)
def test_the_leader_withdraws_an_assignment_under_an_outdated_collection_name(
    collections, known, wanted
):
    """The leader stops assigning a collection under a name that the current settings don't use.

    Names in assignments omit the default database, so when the database in MONGO_URI changes to
    `crm`, `crm.leads` becomes `leads`.
    """
    settings = _settings("crm", collections)
    discovery = FakeDiscovery(known, selections=settings.selections)
    watched = WatchedCollections(discovery, AssignedKeys(settings))
    assert watched.given({"crm.leads"}) == wanted
    assert watched.given({"crm.leads", "leads"}) == {"leads"}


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


def merged(view, answers, own=()):
    """Return the status of the other collections by name. An answer of None is a silent peer."""
    replies = {node: None if said is None else Reply(said) for node, said in answers.items()}
    found = other_collections(view, replies, _KEYS, own={*own})
    return {it["collection"]: it for it in found}


def status(name, **other):
    return {"collection": name, "state": "capturing", "reason": None, "lag_s": 0.1, **other}


def test_the_status_of_a_remote_collection_comes_from_its_current_owner():
    """An instance builds the cluster's status from what its peers report about their collections.

    A report from a peer that no longer owns the collection is outdated, and is ignored.
    """
    view = known_to_a(users=B, crm__users=C, orders=A)
    paused = status("crm.users", state="paused")
    answers = {B: [status("shop.users"), status("crm.users")], C: [paused]}
    assert merged(view, answers, own=["shop.orders"]) == {
        "crm.users": {**paused, "owner": "c"},
        "shop.users": {**status("shop.users"), "owner": "mnc-1"},
    }


def test_collections_of_an_unresponsive_owner_are_listed_as_unknown():
    """The status names the owner in a warning, instead of omitting its collections."""
    (found,) = merged(known_to_a(users=B), {B: None, C: []}).values()
    assert (found["state"], found["owner"]) == ("unknown", "mnc-1")
    assert (
        "the instance that owns the collection, mnc-1, doesn't answer; if this persists"
        in found["reason"]
    )
    assert [it["level"] for it in found["troubles"]] == ["warning"]  # it may still be healthy


@pytest.mark.parametrize("answers", [{B: []}, {}], ids=["replied before", "joined since"])
def test_a_collection_that_its_owner_does_not_report_yet_is_shown_as_starting(answers):
    """The replies are older than the assignment."""
    (found,) = merged(known_to_a(users=B), answers).values()
    assert (found["state"], found["reason"]) == ("starting", "shop.users is starting")


@pytest.mark.parametrize(
    ("kind", "state"), [(Kind.STOPPING, "starting"), (Kind.POSITION_LOST, "stopped")]
)
def test_a_lane_that_a_shutdown_has_ended_is_not_shown_as_a_failure(kind, state):
    """Otherwise each rolling restart would show that a third of the collections can't publish."""
    stopped = status("shop.users", state="stopped", troubles=[as_trouble(Problem(kind))])
    (found,) = merged(known_to_a(users=B), {B: [stopped]}).values()
    assert found["state"] == state


def test_a_collection_whose_lane_still_drains_here_is_not_listed_for_its_new_owner_too():
    assert merged(known_to_a(users=B), {B: [status("shop.users")]}, own=["shop.users"]) == {}


def test_a_collection_that_this_instance_has_relinquished_is_listed_for_its_heir():
    view = known_to_a(users=A)
    view.state.assignments["users"] = Assignment(owner=A, epoch=Epoch(1), heir=B)
    (found,) = merged(view, {B: []}).values()
    assert (found["state"], found["owner"]) == ("starting", "mnc-1")


def test_a_collection_is_listed_once_after_the_default_database_changes():
    """The status ignores a leftover assignment of a collection under its outdated name.

    Names in assignments omit the default database, so when the database in MONGO_URI changes to
    `crm`, `crm.leads` becomes `leads`. Both names can be assigned for a while.
    """
    view, keys = known_to_a(crm__leads=B, leads=C), AssignedKeys(_settings("crm", "leads"))
    found = other_collections(
        view, {B: Reply([]), C: Reply([status("crm.leads")])}, keys, own=set()
    )
    assert list(found) == [status("crm.leads", owner="c")]
