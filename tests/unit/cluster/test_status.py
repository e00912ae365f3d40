"""What an instance shows of its cluster in `/status` and the metrics."""

from dataclasses import replace
from datetime import UTC, datetime

import pytest
from prometheus_client import CollectorRegistry

from mnc.cluster.replicated_state import Assignment, ClusterState, Member
from mnc.cluster.status import SPARE, ClusterTelemetry, ClusterView
from mnc.cluster.transport import ForeignInstances
from mnc.model import Epoch, GroupId
from mnc.raft import Configuration, NodeId, Role, SoftState

_A, _B, _C = NodeId("a"), NodeId("b"), NodeId("c")

_VIEW = ClusterView(
    node=_A,
    group=GroupId("group"),
    soft_state=SoftState(term=4, role=Role.FOLLOWER, leader=_B),
    commit_index=9,
    configuration=Configuration(voters=frozenset({_A, _B}), learners=frozenset({_C})),
    state=ClusterState(
        generation=1,
        next_epoch=8,
        members={_A: Member(name="mnc-0", incarnation="i"), _C: Member(name="x", incarnation="j")},
        assignments={
            "users": Assignment(owner=_A, epoch=Epoch(6), heir=_B),
            "movies": Assignment(owner=_B, epoch=Epoch(7)),
        },
    ),
    silent_since={_C: datetime(2026, 5, 4, 3, 2, 1, tzinfo=UTC)},
)


def test_the_cluster_status_lists_members_and_collection_owners():
    """The status also shows which members vote, and the Raft term, leader and commit index."""
    status = _VIEW.status()
    assert status["members"] == [
        {"node": "a", "name": "mnc-0", "joined": True, "votes": True, "silent_since": None},
        {"node": "b", "name": None, "joined": False, "votes": True, "silent_since": None},
        {
            "node": "c",
            "name": "x",
            "joined": True,
            "votes": False,
            "silent_since": "2026-05-04T03:02:01+00:00",
        },
    ]
    assert status["assignment"] == [
        {"collection": "movies", "owner": "b", "epoch": 7, "heir": None},
        {"collection": "users", "owner": "a", "epoch": 6, "heir": "b"},
    ]
    assert (status["term"], status["leader"], status["commit_index"]) == (4, "b", 9)


@pytest.mark.parametrize(("node", "role"), [(_A, "follower"), (_C, "spare")])
def test_a_non_voting_member_is_reported_with_the_role_spare(node, role):
    """Raft treats the member as a follower, but operators need to see that it doesn't vote."""
    view = replace(_VIEW, node=node)
    assert (view.status()["role"], view.role) == (role, role)


def test_a_mismatched_instance_is_reported_again_only_if_the_reason_changes():
    """Repeated messages from an instance that can't join the cluster cause only one report.

    A second report follows if the reason changes, here from a different cluster size to a different
    protocol version.
    """
    foreign = ForeignInstances()
    noted = [
        foreign.note("b", reason, now_s=0.0)
        for reason in ("other size: 5", "other size: 5", "other version: 2")
    ]
    assert noted == [True, False, True]


def test_a_mismatched_instance_is_listed_for_30_seconds_after_its_last_message():
    """The status lists instances that can't join, for example because their cluster size differs.

    Each new message from such an instance restarts its 30 seconds.
    """
    foreign = ForeignInstances()
    foreign.note("b", "other size: 5", now_s=0.0)
    foreign.note(None, "not understood", now_s=10.0)
    foreign.note("b", "other size: 5", now_s=20.0)
    assert foreign.heard_lately(35.0) == {"b": "other size: 5", "?": "not understood"}
    assert foreign.heard_lately(45.0) == {"b": "other size: 5"}
    assert foreign.heard_lately(55.0) == {}


def test_the_list_of_mismatched_instances_is_bounded():
    """The status lists instances that can't join, for example because their cluster size differs.

    Of 1,000 such instances, only the latest 64 are kept.
    """
    foreign = ForeignInstances()
    for number in range(1000):
        foreign.note(str(number), "other size: 5", now_s=0.0)
    assert list(foreign.heard_lately(0.0)) == [str(number) for number in range(936, 1000)]


@pytest.fixture
def registry():
    return CollectorRegistry()


@pytest.fixture
def telemetry(registry):
    return ClusterTelemetry(registry)


def test_cluster_metrics_reflect_the_latest_cluster_state(registry, telemetry):
    """Members are counted by kind, and the counts drop to 0 if the instance has no Raft group."""
    value = registry.get_sample_value
    telemetry.note(_VIEW)
    assert value("mnc_raft_term") == 4
    assert value("mnc_raft_commit_index") == 9
    assert value("mnc_cluster_owned_collections") == 1  # still owned during its handover
    kinds = ("voter", "spare", "joined")
    assert [value("mnc_cluster_members", {"kind": kind}) for kind in kinds] == [2, 1, 2]
    telemetry.note(None)
    assert [value("mnc_cluster_members", {"kind": kind}) for kind in kinds] == [0, 0, 0]


def test_the_role_metric_is_set_only_for_the_current_raft_role(registry, telemetry):
    """An instance without a Raft group reports no role."""
    spare = replace(_VIEW, node=_C)
    shown = {role.value: _in_term(4, _A, role=role) for role in Role} | {SPARE: spare, None: None}
    for role, view in shown.items():
        telemetry.note(view)
        found = [
            each
            for each in shown
            if each and registry.get_sample_value("mnc_raft_role", {"role": each})
        ]
        assert found == ([role] if role else [])
        assert registry.get_sample_value("mnc_raft_is_leader") == (role == "leader")


def test_the_elections_metric_counts_each_term_with_a_leader_once(registry, telemetry):
    """A leader that is briefly unreachable and returns in the same term isn't counted again."""
    for term, leader in [(3, None), (3, _B), (3, None), (3, _B), (4, None), (5, _B), (6, _A)]:
        telemetry.note(_in_term(term, leader))
    assert registry.get_sample_value("mnc_raft_elections_total") == 3


def test_the_moves_metric_counts_gained_and_lost_collections(registry, telemetry):
    """`mnc_cluster_moves_total` counts the collections that an instance starts or stops owning.

    When the instance leaves its Raft group, all its collections are counted as `lost`.
    """
    for owned in [{"users"}, {"users", "movies"}, {"movies", "orders"}]:
        assignments = dict.fromkeys(owned, Assignment(owner=_A, epoch=Epoch(6)))
        telemetry.note(replace(_VIEW, state=replace(_VIEW.state, assignments=assignments)))
    telemetry.note(None)
    value = registry.get_sample_value
    assert value("mnc_cluster_moves_total", {"direction": "gained"}) == 3
    assert value("mnc_cluster_moves_total", {"direction": "lost"}) == 3
    assert value("mnc_cluster_owned_collections") == 0


def test_a_process_that_has_yet_to_join_owns_none_of_its_predecessors_collections(
    registry, telemetry
):
    """Its disk may still assign them to it, while another instance has long taken them over."""
    telemetry.note(_VIEW, has_joined=False)
    assert registry.get_sample_value("mnc_cluster_owned_collections") == 0
    assert registry.get_sample_value("mnc_cluster_moves_total", {"direction": "gained"}) == 0


def _in_term(term, leader, *, role=Role.FOLLOWER):
    return replace(_VIEW, soft_state=SoftState(term=term, role=role, leader=leader))


def _with_state(**changes):
    return replace(_VIEW, state=replace(_VIEW.state, **changes))


def test_a_new_owner_process_or_leader_is_a_handover_but_a_new_collection_is_not():
    """Otherwise, where tenants are created all the time, no recovery would be announced."""
    assigned, moved = _VIEW.state.assignments, Assignment(owner=_C, epoch=Epoch(8))
    restarted = {**_VIEW.state.members, _C: Member(name="x", incarnation="k")}
    elected = replace(_VIEW, soft_state=replace(_VIEW.soft_state, leader=_A))
    assert _with_state(assignments={**assigned, "movies": moved}).has_handover_since(_VIEW)
    assert _with_state(members=restarted).has_handover_since(_VIEW)
    assert elected.has_handover_since(_VIEW)
    assert not _with_state(assignments={"new": moved}).has_handover_since(_VIEW)


def test_collections_are_unattended_without_a_leader_or_a_responsive_owner():
    view = replace(_with_state(assignments=_VIEW.state.owned_by(_A)), silent_since={})
    assert view.is_attended
    assert not replace(view, silent_since={_A: datetime.now(UTC)}).is_attended
    assert not replace(view, soft_state=replace(view.soft_state, leader=None)).is_attended
    assert not _VIEW.is_attended  # the owner of movies has left
