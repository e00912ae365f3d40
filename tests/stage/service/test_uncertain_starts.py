"""A start that may have skipped changes raises an alert, and an everyday start raises none."""

import time

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.values import ns
from tests.fakes.virtual_time import unix_time, virtual_time
from tests.stage.operator.connector import Servers
from tests.stage.simulation.player import running_cluster
from tests.stage.simulation.world import Instance, Setup
from tests.stage.single_instance import SingleInstance, watching
from trio_util import run_and_cancelling

from mnc.errors import NatsRefusedError
from mnc.model import ClusterTime
from mnc.problems import Kind
from mnc.support.concurrency.fan_out import for_each

_GLOB = "database test"


def _alerts(service):
    """Return the subjects of an instance's `changes_uncertain`."""
    return sorted(it.subject for it in service.probes.problems if it.kind is Kind.CHANGES_UNCERTAIN)


class _Site(Servers):
    """Servers on which single instances run one after the other."""

    def __init__(self):
        super().__init__()
        self.checkpoints, self.stream = self.tokens["test"], self.streams["cs"]

    def instance(self, watched, **others):
        settings = watching(*watched.split(","), **others)
        return SingleInstance(settings, checkpoints=self.checkpoints, nats=self.nats)

    async def wait(self, seconds):
        for _ in range(seconds):
            await trio.sleep(1)
            self.source.tick(seconds=1)

    async def serve(self, watched, *, write=(), seconds=4, **others):
        """Run an instance, write to some collections meanwhile, and return its alerts."""
        async with self.instance(watched, **others).running() as instance:
            await self.wait(1)
            for name in write:
                self.source.write(name)
            await self.wait(seconds)
            return _alerts(instance.service)

    async def crash(self, watched, *, after_calls):
        async with run_and_cancelling(self.instance(watched).run):
            await self.wait_called(after_calls)

    def truncate_oplog(self, *, keep_s=0):
        self.source.forget(before=ClusterTime(self.source.now.seconds - keep_s, 0))

    async def long_outage(self):
        await self.wait(30)
        self.truncate_oplog()

    def restore(self, backup):
        self.checkpoints.drop()
        for it in backup:
            self.checkpoints.update_one({"_id": it["_id"]}, {"$set": it}, upsert=True)


@pytest.fixture
def site(monkeypatch):
    real = time.time
    monkeypatch.setattr(
        time, "time", lambda: unix_time() if trio.lowlevel.in_trio_run() else real()
    )
    return _Site()


# --- starts that may have skipped changes ---------------------------------------------------------


@pytest.mark.parametrize(
    ("watched", "snapshot", "expected"),
    [
        ("users,orders", "never", ["test.orders", "test.users"]),
        ("users,orders", "when_needed", []),
        ("u*", "never", [_GLOB]),
    ],
)
@virtual_time
async def test_losing_the_checkpoints_of_an_emptied_stream_is_reported(
    site, watched, snapshot, expected
):
    """A stream with the retention `interest` is empty whenever its consumers have caught up."""
    await site.serve(watched, write=["users"])
    site.stream.purge()
    site.checkpoints.drop()
    assert await site.serve(watched, mongo_snapshot=snapshot) == expected


@pytest.mark.parametrize("watched", ["users,crm.lead_*", "u*,crm.lead_*"])
@virtual_time
async def test_lost_checkpoints_are_reported_only_where_no_marker_replaces_them(site, watched):
    await site.serve(watched, write=["users"])
    site.checkpoints.drop()
    assert await site.serve(watched) == ["database crm"]


@pytest.mark.parametrize("is_retired", [False, True])
@virtual_time
async def test_a_glob_with_lost_checkpoints_and_expired_markers_is_reported(site, is_retired):
    await site.serve("u*", write=["users"])
    if is_retired:
        site.source.drop("users")
        await site.serve("u*", seconds=45)
    site.checkpoints.drop()
    await site.long_outage()
    assert await site.serve("u*") == [_GLOB]


@pytest.mark.parametrize(("added", "expected"), [("orders", "test.orders"), ("o*", _GLOB)])
@virtual_time
async def test_what_was_added_after_a_restored_backup_is_reported(site, added, expected):
    await site.serve("users", write=["users"])
    backup = site.checkpoints.find({})
    await site.serve(f"users,{added}", write=["orders"])
    site.restore(backup)
    assert await site.serve(f"users,{added}") == [expected]


@virtual_time
async def test_a_rewind_publishes_the_skipped_changes_and_ends_the_alert(site):
    began = site.checkpoints.now()
    await site.serve("users")
    site.checkpoints.remove("cs", "users")
    site.source.write("users")
    await site.wait(1)
    assert await site.serve("users") == ["test.users"]
    site.checkpoints.ask("users", rewind=ClusterTime(int(began.timestamp()), 0))
    assert await site.serve("users") == []
    assert len(site.stream.events) == 1


@virtual_time
async def test_a_snapshot_replaces_a_missing_checkpoint_without_an_alert(site):
    await site.serve("users", write=["users"])
    site.checkpoints.remove("cs", "users")
    with capture_logs() as logs:
        await site.serve("users", mongo_snapshot="when_needed")
    assert "loss.recorded" not in {it["event"] for it in logs}


@pytest.mark.parametrize(
    ("before", "after", "stream", "expected"),
    [
        ("u*", "u*", "reports", _GLOB),
        ("tes*.u*", "u*,orders", "cs", _GLOB),
        ("u*", "tes*.u*", "cs", "the whole deployment"),
    ],
)
@virtual_time
async def test_a_glob_that_moves_during_a_long_outage_is_reported(
    site, before, after, stream, expected
):
    await site.serve(before, write=["users"])
    await site.long_outage()
    assert await site.serve(after, nats_stream_name=stream) == [expected]


@pytest.mark.parametrize("is_retired", [False, True])
@virtual_time
async def test_a_new_stream_reports_a_dropped_collection_unless_it_was_retired(site, is_retired):
    """The checkpoint for the first stream outlasts the retirement, and must not raise an alert."""
    await site.serve("u*", write=["users"])
    await site.serve("u*", write=["users"], nats_stream_name="reports")
    site.source.drop("users")
    if is_retired:
        await site.serve("u*", seconds=45, nats_stream_name="reports")
    assert await site.serve("u*", nats_stream_name="payments") == ([] if is_retired else [_GLOB])


@pytest.mark.parametrize("calls", range(2, 42, 8))
@virtual_time
async def test_a_crash_during_a_start_neither_invents_nor_hides_a_loss(site, calls):
    await site.crash("users,o*", after_calls=calls)
    assert await site.serve("users,o*", write=["users"]) == []
    site.stream.purge()
    site.checkpoints.drop()
    await site.crash("users,o*", after_calls=calls)
    assert await site.serve("users,o*") == [_GLOB, "test.users"]


@virtual_time
async def test_a_glob_keeps_its_place_if_a_named_collection_replaces_the_only_marker_first(site):
    """Only markers from before the loss of the checkpoints show where discovery has to resume."""
    await site.serve("users,o*", write=["users"])
    site.checkpoints.drop()
    site.source.write("orders")
    crashing = site.instance("users,o*")
    async with run_and_cancelling(crashing.supervisor.run):  # without discovery
        site.source.write("users")
        await site.wait(1)
    assert await site.serve("users,o*") == []
    assert len(site.stream.events) == 3


@pytest.mark.slow
@virtual_time
async def test_three_instances_report_nothing_at_first_and_each_loss_once():
    async with running_cluster(Setup()) as world:
        assert [_alerts(it.service) for it in world.instances] == [[]] * 3
        for instance in world.instances:
            instance.kill()
        await trio.sleep(1)
        world.source.forget(before=world.source.now)
        world.checkpoints.drop()
        group = {"_id": {"cluster": "mnc", "stream": "cs"}}  # precedes the first checkpoint
        world.checkpoints.update_one(group, {"$set": {"generation": 1}}, upsert=True)
        restarted = [Instance(world, it.number, world.new_disk()) for it in world.instances]
        await trio.sleep(4)
        assert [_alerts(it.service) for it in restarted] == [[_GLOB]] * 3


@virtual_time
async def test_a_loss_that_two_instances_record_at_once_is_shown_once(site):
    async def record(until_s):
        losses = site.checkpoints.store().losses
        await losses.record(Kind.CHANGES_UNCERTAIN, ns("users"), since_s=0, until_s=until_s)

    await for_each([1, 2], record)
    assert len(await site.checkpoints.store().losses.of(ns("users"))) == 2
    assert await site.serve("users") == ["test.users"]


# --- everyday starts ------------------------------------------------------------------------------


@pytest.mark.parametrize("is_used", [False, True])
@virtual_time
async def test_a_first_start_on_an_operators_stream_raises_no_alert(site, is_used):
    await site.nats.driver().ensure()
    if is_used:
        site.stream.publish_foreign("cs.greetings", {}, b"hello")
    assert await site.serve("users,o*,crm.*") == []


@pytest.mark.parametrize("request_name", ["history", "markers"])
@virtual_time
async def test_a_slow_first_start_accepts_the_markers_of_a_faster_instance(site, request_name):
    site.truncate_oplog()
    slow = site.instance("users,o*,crm.*")
    stream = slow.builder.streams["cs"]
    request = getattr(stream, request_name)

    async def delayed():
        await trio.sleep(2)
        return await request()

    setattr(stream, request_name, delayed)
    with capture_logs() as logs:
        async with slow.running():
            assert await site.serve("users,o*,crm.*", write=["orders"], seconds=8) == []
    assert "discovery.uncertain" not in {it["event"] for it in logs}


@virtual_time
async def test_a_forbidden_stream_doesnt_hold_up_the_first_start_of_another(site):
    async def refuse():
        raise NatsRefusedError("no permission")

    section = {"match": "orders", "nats_stream_name": "reports"}
    instance = site.instance("users,orders", collections=[section])
    instance.builder.streams["reports"].history = refuse
    async with instance.running():
        await site.wait(1)
        site.source.write("users")
        await site.wait(4)
    assert len(site.stream.events) == 1


@pytest.mark.parametrize("watched", ["users,orders", "users,o*", "*", "users,crm.*", "tes*.o*"])
@pytest.mark.parametrize("has_markers", [False, True])
@virtual_time
async def test_an_added_collection_or_glob_raises_no_alert(site, watched, has_markers):
    await site.serve("users", write=["users", "orders"])
    if not has_markers:
        site.stream.purge()
    assert await site.serve(watched) == []


@virtual_time
async def test_a_wider_glob_that_was_removed_long_ago_raises_no_alert(site):
    await site.serve("tes*.*", write=["users"])
    await site.serve("users", write=["users"], seconds=60)
    site.truncate_oplog(keep_s=40)
    assert await site.serve("users,o*") == []


@pytest.mark.parametrize("has_marker", [False, True])
@virtual_time
async def test_a_retired_and_recreated_collection_raises_no_alert(site, has_marker):
    await site.serve("u*", write=["users"])
    site.source.drop("users")
    async with site.instance("u*").running():
        while ns("users") in site.checkpoints.saved():
            await site.wait(1)
    if not has_marker:
        await site.wait(10)
    assert (site.stream.marker("users") is not None) == has_marker
    site.source.write("users")
    assert await site.serve("u*") == []


@virtual_time
async def test_checkpoints_that_are_dropped_under_a_running_connector_raise_no_alert(site):
    """Discovery still knows its position, and writes it again."""
    await site.serve("users,crm.*", write=["users"])
    async with site.instance("users,crm.*").running() as instance:
        await site.wait(1)
        site.checkpoints.drop()
        await instance.builder.begin(ns("users"))
        await site.wait(4)
        assert _alerts(instance.service) == []


@pytest.mark.parametrize("stream", ["cs", "reports"])
@pytest.mark.parametrize("name", ["first", "second"])
@virtual_time
async def test_a_second_connector_raises_no_alert(site, stream, name):
    await site.serve("u*", write=["users", "orders"], raft_cluster_name="first")
    site.truncate_oplog()
    site.checkpoints = FakeCheckpointCollection(site.source)
    assert await site.serve("items,o*,crm.*", nats_stream_name=stream, raft_cluster_name=name) == []


@virtual_time
async def test_another_connectors_expired_glob_in_shared_checkpoints_raises_no_alert(site):
    await site.serve("u*", write=["users"])
    await site.long_outage()
    assert await site.serve("o*", nats_stream_name="reports", raft_cluster_name="second") == []
