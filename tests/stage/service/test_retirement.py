"""Cleaning up after dropped collections that a glob found loses no event and duplicates none.

To *retire* a collection is to clean up after its drop: its lane, metrics and checkpoint are
removed, and its marker expires. Discovery stores a *retirement record*; see
`mnc.position.retirement`.
"""

import gc
import inspect
import math
import random
import weakref
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
import trio.lowlevel
from pymongo.errors import OperationFailure
from structlog.testing import capture_logs
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.discovery import discover
from tests.fakes.nats import FakeNats
from tests.fakes.source import FakeSource
from tests.fakes.stream_contents import StreamContents
from tests.fakes.values import DATABASE, idle, ns, token
from tests.fakes.virtual_time import run_in_virtual_time, virtual_time
from tests.stage.process import Process
from tests.stage.single_instance import SingleInstance, watching
from tests.support.soak import SOAK, seeds, variants
from trio_util import AsyncBool, run_and_cancelling

from mnc.lane.settings import LaneSettings
from mnc.model import DISCOVERY_NAME, WRITES
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.mongo.connection.failures import UNAUTHORIZED
from mnc.nats.writers import Batch
from mnc.position.model import LaneProgress, Marker, Position
from mnc.service.kv_buckets import KvBuckets

_SETTLED_S = 60
"""Long enough for a retirement and its clean-up."""

_SETTINGS = watching("tenant_*", "tenant_named")


class _Servers:
    """MongoDB and NATS, which outlive the instances."""

    def __init__(self):
        self.source = FakeSource()
        self.source.tick(seconds=600)
        self.documents = FakeCheckpointCollection(self.source)
        self.nats = FakeNats(duplicate_window_s=0)
        self.stream = self.nats.stream
        self.requests = MongoRequests.of(_SETTINGS, self.documents)
        self.epochs = count(1)
        self._expired = []
        self.empty_bucket = KvBuckets.empty
        """Takes the place of `KvBuckets.empty`, the last check before a retirement."""

    def store(self):
        """Return the checkpoint store of a new process."""
        return MongoCheckpointStore(self.documents, collection="", stream_of=lambda _: "cs")

    def expire(self):
        """Let all events expire. The markers of retired collections expire by themselves."""
        self._expired += self.stream.events
        self.stream.expire()

    def drop_database(self):
        self.source.drop_database()
        self.documents.drop()

    def assert_exact(self, *names):
        events = [*self._expired, *self.stream.events]
        for name in names:
            own = (it for it in events if it.subject.startswith(f"cs.{name}."))
            published = [it.token for it in own if it.operation in WRITES]
            assert published == self.source.tokens(name), name

    @property
    def checkpoints(self):
        return self.documents.collections(lambda _: "cs") - {DISCOVERY_NAME}

    @property
    def markers(self):
        return {it.marked for it in self.stream.messages} - {None, f"$released.{DATABASE}"}

    @asynccontextmanager
    async def instance(self):
        """Run an instance that takes over from all earlier ones; leaving the block kills it."""
        instance = _Instance(self)
        async with run_and_cancelling(instance.run):
            await trio.lowlevel.checkpoint()
            yield instance


class _Stalling:
    """A driver whose calls wait, before and after they reach the server, while a process stalls."""

    def __init__(self, driver, stall):
        self._driver, self._stall = driver, stall

    def __getattr__(self, name):
        found = getattr(self._driver, name)
        if not inspect.iscoroutinefunction(found):
            return found

        async def call(*args, **kwargs):
            await self._stall()
            result = await found(*args, **kwargs)
            await self._stall()
            return result

        return call


class _Instance:
    """A leader that owns all collections, and never learns that it was replaced."""

    def __init__(self, servers):
        self.is_stalled = AsyncBool(False)
        self.steps_left = math.inf
        """The number of steps until the instance stalls. Each call to a server is two steps."""
        store, self._source = (
            _Stalling(it, self._stall) for it in (servers.store(), servers.source)
        )
        with patch.object(KvBuckets, "empty", servers.empty_bucket):
            self._process = SingleInstance(
                _SETTINGS,
                checkpoints=servers.documents,
                nats=servers.nats,
                source=self._source,
                store=store,
                epoch=next(servers.epochs),
            )
        self.run = self._process.run
        self.driver = self._process.builder.streams["cs"]
        self._stall_at_messages(self._process.session)

    @property
    def lanes(self):
        return set(self._process.lanes) - {"tenant_named"}

    def telemetry_of(self, name):
        return self._process.lanes[name]

    @property
    def metrics(self):
        return b"".join(self._process.metrics.exposition()).decode()

    def stall_discovery(self):
        """Let discovery's change stream deliver nothing after the reply that it waits for."""

        async def no_reply(**_):
            await trio.sleep_forever()

        (stream,) = (it for it in self._source.streams if not it.is_closed and not it.collections)
        stream.next_reply = no_reply

    def _stall_at_messages(self, session):
        """Make a step of each read or write of messages, but not of other requests to NATS."""
        stalling = _Stalling(session, self._stall)
        poll, store = session.request, stalling.request

        def request(subject, *args, **kwargs):
            return (poll if subject.startswith("$JS.API.") else store)(subject, *args, **kwargs)

        session.request, session.request_all = request, stalling.request_all

    async def _stall(self):
        self.steps_left -= 1
        if self.steps_left == 0:
            self.is_stalled.value = True
        if self.is_stalled.value:
            await self.is_stalled.wait_value(False)


async def _live_and_drop(servers, name="tenant_1"):
    servers.source.insert(name, 3)
    await trio.sleep(5)
    servers.source.drop(name)


@pytest.mark.parametrize("ending", ["drop", "rename", "drop_database"])
@virtual_time
async def test_a_dropped_collection_that_a_glob_matched_is_cleaned_up(ending):
    """Otherwise lanes, metrics, checkpoints and markers would pile up as tenants come and go."""
    servers = _Servers()
    async with servers.instance() as instance:
        await trio.sleep(1)
        servers.source.insert("tenant_1", 3)
        servers.source.insert("tenant_named", 1)
        await trio.sleep(5)
        assert "tenant_1" in instance.metrics
        match ending:
            case "drop":
                servers.source.drop("tenant_1")
                servers.source.drop("tenant_named")
            case "rename":
                servers.source.rename("tenant_1", "archive")
            case "drop_database":
                servers.drop_database()
        await trio.sleep(_SETTLED_S)
        servers.expire()
        assert instance.lanes == set()
        assert servers.checkpoints == servers.markers == {"tenant_named"}
        assert "tenant_1" not in instance.metrics
    servers.assert_exact("tenant_1", "tenant_named")


@pytest.mark.parametrize("has_expired", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
@virtual_time
async def test_a_recreated_collection_is_published_from_its_first_document(has_expired, restarts):
    """A collection is dropped, mnc deletes its checkpoint, and the name is later used again.

    No new event is lost, even if the last event of the dropped collection has left the oplog.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        assert "tenant_1" not in servers.checkpoints
        servers.source.tick(seconds=60)
        oldest = servers.source.now
        await trio.sleep(_SETTLED_S)
        servers.source.forget(before=oldest)
        if has_expired:
            servers.expire()
        if not restarts:
            servers.source.insert("tenant_1", 3)
            await trio.sleep(10)
            servers.assert_exact("tenant_1")
            return
    servers.source.insert("tenant_1", 3)
    async with servers.instance():
        await trio.sleep(10)
    servers.assert_exact("tenant_1")


@virtual_time
async def test_a_collection_that_was_dropped_before_a_restart_is_cleaned_up():
    """The new process never sees the drop event, but must still delete the leftover checkpoint.

    Earlier versions of mnc also left such checkpoints behind.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(5)
    assert "tenant_1" in servers.checkpoints
    async with servers.instance() as instance:
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == set()
    assert "tenant_1" not in servers.checkpoints


@virtual_time
async def test_the_memory_of_a_dropped_collection_is_freed():
    """Once mnc has removed a dropped collection's lane, the lane's state is garbage collected."""
    servers = _Servers()
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        telemetry = weakref.ref(instance.telemetry_of("tenant_1"))
        await trio.sleep(_SETTLED_S)
        gc.collect()
        assert telemetry() is None


@virtual_time
async def test_a_dropped_collection_keeps_its_lane_without_the_privilege_to_delete_checkpoints():
    """`mnc` removes a dropped collection's lane only if MongoDB lets it delete the checkpoint too.

    Otherwise a stale checkpoint would remain, from which an earlier version of mnc would resume
    after a downgrade. A warning names the missing privilege.
    """

    def refuse(_):
        raise OperationFailure("not authorized", UNAUTHORIZED)

    servers = _Servers()
    servers.documents.delete_one = refuse
    with capture_logs() as logs:
        async with servers.instance() as instance:
            await trio.sleep(1)
            await _live_and_drop(servers)
            await trio.sleep(_SETTLED_S)
            assert instance.lanes == {"tenant_1"}
    (warning,) = (line for line in logs if line["event"] == "discovery.release_failed")
    assert "grant the `remove` action" in str(warning)


@virtual_time
async def test_a_collection_that_is_recreated_right_after_its_drop_keeps_its_lane():
    """`mnc` doesn't remove the lane of a dropped collection that already exists again.

    Discovery, which finds new collections by their events, has already read past the insert that
    recreated this collection. If the lane were removed, that insert wouldn't bring it back.
    """
    servers = _Servers()
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        servers.source.insert("tenant_1", 1)
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == {"tenant_1"}


@virtual_time
async def test_a_collection_that_is_dropped_before_discovery_finds_it_is_still_published():
    """A collection is published even if it is dropped before mnc notices that it exists.

    Its inserts and its drop all arrive in one reply of discovery, the change stream that looks for
    new collections.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        servers.source.insert("tenant_1", 3)
        servers.source.drop("tenant_1")
        await trio.sleep(1)
        servers.assert_exact("tenant_1")


@virtual_time
async def test_a_dropped_collection_keeps_its_lane_until_all_its_events_are_published():
    """NATS rejects the events for a minute, and mnc removes the lane only after they are stored."""
    servers = _Servers()
    async with servers.instance() as instance:
        await trio.sleep(1)
        servers.nats.rejects = lambda _: True
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == {"tenant_1"}
        servers.nats.rejects = lambda _: False
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == set()
    servers.assert_exact("tenant_1")


@pytest.mark.parametrize("loses", ["the last events", "the whole collection"])
@virtual_time
async def test_events_lost_by_the_stream_are_republished_before_a_dropped_collection_is_cleaned_up(
    loses,
):
    """`mnc` removes a dropped collection's lane only if the stream really has its last events.

    Here the checkpoint shows the events as published, but the stream was then restored from an
    older backup.
    """
    servers = _Servers()
    async with servers.instance() as instance:
        await trio.sleep(1)
        backup = servers.stream.back_up()
        servers.source.insert("tenant_1", 3)
        await trio.sleep(5)
        if loses == "the last events":
            backup = servers.stream.back_up()
        servers.source.tick(seconds=60)
        await _live_and_drop(servers)
        await trio.sleep(5)
        servers.assert_exact("tenant_1")
        servers.stream.restore(backup)  # behind another server, so the lane doesn't notice yet
        await trio.sleep(_SETTLED_S)
        instance.driver.suspect_data_loss()
        await trio.sleep(_SETTLED_S)
        servers.assert_exact("tenant_1")
        assert instance.lanes == set()


@virtual_time
async def test_a_drop_in_the_second_of_the_streams_replacement_is_reported_before_its_cleanup():
    servers = _Servers()
    await trio.sleep(600)  # until the clock of NATS has reached that of MongoDB
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(5)
        jetstream = servers.nats.server.jetstream
        former = jetstream.streams.pop("cs")
        replacement = jetstream.create(former.config)
        with patch.object(replacement, "_clock", lambda: servers.source.now.seconds):
            replacement.created_at_s = servers.source.now.seconds
            servers.stream.publish_foreign("cs.other", {}, b"")
        servers.source.tick(seconds=60)
        await trio.sleep(_SETTLED_S)
        instance.driver.suspect_data_loss()
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == set()
    losses = await servers.store().losses.in_streams(["cs"], _SETTINGS.selections)
    assert [(it.kind.code, it.namespace) for it in losses] == [("stream_lost", ns("tenant_1"))]


@pytest.mark.parametrize("remove", [StreamContents.purge, StreamContents.evict])
@virtual_time
async def test_purged_or_evicted_messages_do_not_delay_the_cleanup_of_a_dropped_collection(remove):
    """A dropped collection's lane is removed even if a purge or retention deleted its messages.

    mnc normally first confirms that the stream has the last events. Purged or evicted messages are
    never republished, so waiting for them would keep the lane forever.
    """
    servers = _Servers()
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(5)
        remove(servers.stream)
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == set()


@virtual_time
async def test_a_collection_that_is_recreated_and_dropped_again_during_its_cleanup_loses_nothing():
    """Before mnc removes a dropped collection's lane, it checks that all events are published.

    During that check, the collection is recreated, written to and dropped again. The check covered
    only the first drop, so the lane must stay until the new events are published too.
    """
    servers, checks = _Servers(), count()

    async def empty_bucket(*_):
        if next(checks) == 0:
            servers.nats.rejects = lambda _: True
            await _live_and_drop(servers)
            await trio.sleep(5)
        return True

    servers.empty_bucket = empty_bucket
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        servers.nats.rejects = lambda _: False
        await trio.sleep(_SETTLED_S)
    assert len(servers.source.tokens("tenant_1")) == 6
    servers.assert_exact("tenant_1")


@virtual_time
async def test_cleaning_up_one_collection_keeps_another_checkpoint_that_discovery_has_not_seen():
    """The cleanup of the dropped `tenant_1` doesn't discard the unpublished events of `tenant_2`.

    A cleanup stores a list of the collections to keep, and invalidates the checkpoints of all
    others. Discovery, the search for collections that match a glob, hasn't seen `tenant_2`: that
    collection was dropped before mnc started, and its checkpoint appears only after the start, as
    if another instance wrote it late. The list must include `tenant_2` anyway.
    """
    servers = _Servers()
    begun = Position(token=await servers.source.current_token())
    servers.source.insert("tenant_2", 3)
    servers.source.drop("tenant_2")
    async with servers.instance():
        await trio.sleep(1)
        store = servers.store()
        await store.save(ns("tenant_2"), LaneProgress(position=begun, stream_seq=0))
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
    servers.assert_exact("tenant_1", "tenant_2")


@virtual_time
async def test_a_second_dropped_collection_is_not_cleaned_up_until_discovery_has_advanced():
    """Two cleanups of dropped collections never happen at the same position of discovery.

    Discovery is the change stream that looks for new collections. Each cleanup stores the list of
    collections that are still watched, with discovery's position as the list's version. If two
    lists had the same version, a former leader couldn't detect that its list is outdated. Here
    discovery stalls, and then two dropped collections become ready for cleanup in turn, as their
    key-value buckets are emptied. Only the first loses its lane.
    """
    servers, filled = _Servers(), {"tenant_1", "tenant_2"}

    async def empty_bucket(_buckets, namespace, _):
        return namespace.collection not in filled

    servers.empty_bucket = empty_bucket
    async with servers.instance() as instance:
        await trio.sleep(1)
        for name in sorted(filled):
            await _live_and_drop(servers, name)
        await trio.sleep(_SETTLED_S)
        instance.stall_discovery()
        for name in sorted(filled):
            await trio.sleep(_SETTLED_S)
            filled.remove(name)
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == {"tenant_2"}


async def _may_retire(*, marker, before):
    """Return whether a collection whose last event is 5 may be retired at event `before`."""
    servers, namespace = _Servers(), ns("tenant_1")
    store = servers.store()
    fence = await servers.nats.publish(Batch(collection="tenant_1", marker=marker, expected_seq=0))
    await store.save(namespace, idle(5, 9, stream_seq=fence))
    drivers = {"oplog": servers.source, "store": store, "nats": servers.nats}
    discovery = discover(_SETTINGS.selections.searched(DATABASE), (), **drivers)
    finished, error = await discovery.retirer.finished({namespace: token(2)}, before=token(before))
    assert error is None
    return namespace in finished


@virtual_time
async def test_a_dropped_collection_is_not_cleaned_up_until_discovery_has_passed_its_last_event():
    """A dropped collection keeps its checkpoint until discovery has read past its last event.

    Discovery, the change stream that looks for new collections, would otherwise mistake the old
    events for a new collection, and they could be published again. A stream with work-queue
    retention keeps no marker that would prevent that.
    """
    marker = Marker(position=Position(token=token(5)))
    assert not await _may_retire(marker=marker, before=4)
    assert await _may_retire(marker=marker, before=6)


@virtual_time
async def test_a_dropped_collection_is_not_cleaned_up_while_its_marker_records_a_pause():
    """`mnc` keeps the lane and marker of a dropped collection if the marker shows it as paused.

    Dropping the database also deletes the checkpoint with the pause request, so removing the marker
    would lose the pause.
    """
    marker = Marker(position=Position(token=token(5)), is_paused=True)
    assert not await _may_retire(marker=marker, before=6)


@virtual_time
async def test_a_paused_and_dropped_collection_is_cleaned_up_only_after_it_is_resumed():
    """`mnc` keeps the lane and checkpoint of a dropped collection for as long as it is paused.

    The pause must survive the drop, so that it also applies if the collection is recreated.
    """
    servers, namespace = _Servers(), ns("tenant_1")
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        assert await servers.requests.pause(namespace)
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == {"tenant_1"}
        assert await servers.requests.resume(namespace)
        await trio.sleep(_SETTLED_S)
        assert instance.lanes == set()


@virtual_time
async def test_a_pause_requested_during_the_cleanup_of_a_dropped_collection_is_not_lost():
    """`mnc pause` takes effect even while mnc is removing the state of a dropped collection.

    The request is written to the checkpoint just after the lane was removed, when the checkpoint is
    about to be deleted too.
    """
    servers, namespace = _Servers(), ns("tenant_1")
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        while instance.lanes:  # noqa: ASYNC110 - nothing signals it
            await trio.sleep(0.5)
        assert await servers.requests.pause(namespace)
        await trio.sleep(_SETTLED_S)
        assert (await servers.requests.state(namespace)).is_paused


@virtual_time
async def test_a_marker_that_advances_during_the_cleanup_of_its_collection_is_removed_later():
    """An owner that hasn't heard of the retirement yet moves the marker past the retirement record.

    The checkpoint has to stay until a newer record covers that marker, or nothing would remove it.
    """
    servers = _Servers()
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        while instance.lanes:  # noqa: ASYNC110 - nothing signals it
            await trio.sleep(0.5)
        servers.source.insert("tenant_named", 1)
        marker = Marker(position=Position(token=servers.source.tokens("tenant_named")[-1]))
        fence = servers.stream.marker("tenant_1").stream_seq
        await servers.nats.publish(Batch(collection="tenant_1", marker=marker, expected_seq=fence))
        servers.source.tick(seconds=10)
        await trio.sleep(2 * _SETTLED_S)
    servers.expire()
    assert servers.markers == servers.checkpoints == {"tenant_named"}


@pytest.mark.parametrize("has_expired", [False, True])
@pytest.mark.parametrize("recreates_after_s", [0, 4, 30])
@virtual_time
async def test_a_dropped_collection_can_be_paused_after_its_checkpoint_was_deleted(
    has_expired, recreates_after_s
):
    """`mnc pause` works after mnc has removed a dropped collection's lane and checkpoint.

    For example, a nightly job drops a collection, pauses it, loads it again, and resumes it. The
    new documents are published only after the resume.
    """
    servers, namespace = _Servers(), ns("tenant_1")
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        assert "tenant_1" not in servers.checkpoints
        if has_expired:
            servers.expire()
        published = len(servers.stream.events)
        assert await servers.requests.pause(namespace)
        await trio.sleep(recreates_after_s)
        servers.source.insert("tenant_1", 3)
        await trio.sleep(_SETTLED_S)
        assert (await servers.requests.state(namespace)).is_paused
        assert len(servers.stream.events) == published
        assert await servers.requests.resume(namespace)
        await trio.sleep(10)
    servers.assert_exact("tenant_1")


@pytest.mark.parametrize("command", ["resume", "snapshot", "cancel"])
@virtual_time
async def test_a_command_for_a_dropped_collection_restores_its_lane_only_temporarily(command):
    """A resume, snapshot or cancel request brings back the removed lane of a dropped collection.

    The lane handles the request within seconds and publishes no duplicates. mnc then removes the
    lane and its checkpoint again.
    """
    servers, namespace = _Servers(), ns("tenant_1")
    async with servers.instance() as instance:
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        changes = [it.token for it in servers.stream.events]
        assert await getattr(servers.requests, command)(namespace)
        await trio.sleep(10)
        state = await servers.requests.state(namespace)
        assert state.is_running
        assert not state.is_copying
        await trio.sleep(2 * _SETTLED_S)
        assert instance.lanes == set()
        assert "tenant_1" not in servers.checkpoints
    assert [it.token for it in servers.stream.events if "snapshot" not in it.subject] == changes


@virtual_time
async def test_pausing_an_unknown_collection_is_rejected_and_creates_no_checkpoint():
    """`mnc pause` stores its request in the checkpoint, and waits for the lane to confirm it.

    A collection that mnc doesn't know has no lane, so `mnc pause` would wait forever.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        assert not await servers.requests.pause(ns("tenant_1"))
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        assert not await servers.requests.pause(ns("other"))
        assert servers.checkpoints == {"tenant_named"}


@virtual_time
async def test_a_cleaned_up_collection_counts_as_published_up_to_the_position_of_discovery():
    """`mnc verify` needs to know how far a collection is published, even without a checkpoint.

    mnc cleans up after a dropped collection by deleting its checkpoint. Discovery, the change
    stream that looks for new collections, would see any later event under that name. So everything
    up to discovery's position counts as published, unless the collection still exists.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        servers.source.insert("tenant_2", 1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        now = await servers.source.current_token()
        await trio.sleep(_SETTLED_S)
        assert await servers.requests.retired_until(ns("tenant_1")) >= now
        assert await servers.requests.retired_until(ns("tenant_2")) is None


@virtual_time
async def test_a_dropped_collection_cannot_be_paused_if_discovery_has_no_current_record():
    """`mnc pause` is rejected if recreating a dropped collection's checkpoint could skip events.

    A pause is stored in the checkpoint, which mnc deleted after the drop. A new checkpoint would
    start at the saved position of discovery, the change stream that looks for new collections. That
    is safe only if a field saved with the position confirms that the collection has no earlier
    unpublished events. The test advances the position without updating that field.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
    servers.source.tick(seconds=60)
    servers.documents.set_everywhere("token", (await servers.source.current_token()).data)
    assert not await servers.requests.pause(ns("tenant_1"))


@virtual_time
async def test_a_dropped_collection_can_be_paused_and_resumed_after_its_drop_has_left_the_oplog():
    """`mnc pause` recreates the checkpoint that mnc deleted after the collection was dropped.

    The new checkpoint needs a recent position, because the lane couldn't resume from the drop.
    """
    servers, namespace = _Servers(), ns("tenant_1")
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        servers.source.tick(seconds=60)
        oldest = servers.source.now
        await trio.sleep(_SETTLED_S)
        servers.source.forget(before=oldest)
        assert await servers.requests.pause(namespace)
        await trio.sleep(10)
        servers.source.insert("tenant_1", 3)
        assert await servers.requests.resume(namespace)
        await trio.sleep(10)
    servers.assert_exact("tenant_1")


@virtual_time
async def test_a_slow_command_does_not_overwrite_the_checkpoint_of_a_recreated_collection():
    """`mnc pause` finds no checkpoint for a dropped collection, and is about to create one.

    Meanwhile, the collection is recreated and gets a new checkpoint. The delayed write of `mnc
    pause` must not reset that checkpoint's position.
    """
    servers, namespace = _Servers(), ns("tenant_1")
    documents = servers.documents

    class StallingConnection:
        def __getattr__(self, name):
            return getattr(documents, name)

        async def ask_store(self, *call, **options):
            if options.get("upsert"):
                servers.source.insert("tenant_1", 3)
                await trio.sleep(10)
                saved.append(await servers.store().load(namespace))
            return await documents.ask_store(*call, **options)

    saved = []
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
        assert await MongoRequests.of(_SETTINGS, StallingConnection()).pause(namespace)
        (before,), after = saved, await servers.store().load(namespace)
    assert after.position.token >= before.position.token
    assert (after.first, after.found_after) == (before.first, before.found_after)


@virtual_time
async def test_a_dropped_collection_is_not_republished_after_all_checkpoints_are_lost():
    """A recreated collection's old events aren't republished, though its checkpoint is gone.

    After a collection is dropped, mnc deletes its checkpoint and lets its marker expire. While mnc
    is down, a database drop also deletes the checkpoint of discovery, the change stream that looks
    for new collections, and an insert recreates the collection. Discovery must resume from a
    separate marker that records its position at the last cleanup of dropped collections. From an
    earlier position, it would find the old events, which are still in the oplog.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
    servers.expire()
    servers.drop_database()
    servers.source.insert("tenant_1", 1)
    async with servers.instance():
        await trio.sleep(10)
    servers.assert_exact("tenant_1")


@virtual_time
async def test_a_collection_found_by_an_older_mnc_during_a_rollback_is_published_after_upgrading():
    """A checkpoint that an older mnc created during a downgrade is still valid after the upgrade.

    When mnc removes a dropped collection, it records which checkpoints remain valid. The older
    version doesn't update that record, so its new checkpoint could be mistaken for a leftover.
    """
    servers = _Servers()
    async with servers.instance():
        await trio.sleep(1)
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)
    earlier = servers.store()
    own = ns(DISCOVERY_NAME)
    before = await earlier.load(own)
    servers.source.insert("tenant_2", 3)
    await earlier.create(ns("tenant_2"), before.progress)
    now = before.position.advance(await servers.source.current_token())
    await earlier.save(own, type(before)(position=now, stream_seq=0))
    async with servers.instance():
        await trio.sleep(10)
    servers.assert_exact("tenant_2")


@virtual_time
async def test_a_stale_owner_publishes_no_duplicates_after_a_dropped_collection_was_cleaned_up():
    """A former owner that wakes up after its collection was dropped and cleaned up repeats nothing.

    The owner freezes just before its first write to the stream, whose fence expects no marker.
    Another instance publishes all events, and the marker is removed after the drop. The fence
    therefore no longer rejects the delayed write, but each event must still be stored only once.
    """
    servers, wakes_up = _Servers(), trio.Event()

    async with servers.instance():
        await trio.sleep(1)
        servers.source.insert("tenant_1", 3)
        servers.nats.disconnect()
        await trio.sleep(1)
    servers.nats.connect()
    store = servers.store()
    world = SimpleNamespace(
        source=servers.source,
        checkpoints=servers.documents,
        store=store,
        nats=servers.nats,
    )
    stale = Process(world, "tenant_1", epoch=1, settings=LaneSettings(_SETTINGS, None))
    stale.before_publish = lambda _: wakes_up.wait()
    async with run_and_cancelling(stale.run):
        await trio.sleep(1)
        async with servers.instance():
            await _live_and_drop(servers)
            await trio.sleep(_SETTLED_S)
            servers.expire()
            wakes_up.set()
            await trio.sleep(10)
    servers.assert_exact("tenant_1")


async def _take_over_after(steps, *, is_killed, recreates):
    """Let an instance stall after some steps of a tenant's life, while another one finishes it.

    Returns whether the instance reached that step.
    """
    servers = _Servers()

    async def come_and_go():
        await _live_and_drop(servers)
        await trio.sleep(_SETTLED_S)

    async with trio.open_nursery() as nursery:
        stale, process = _Instance(servers), trio.CancelScope()

        async def run_stale():
            with process:
                await stale.run()

        nursery.start_soon(run_stale)
        await trio.sleep(1)
        stale.steps_left = steps
        nursery.start_soon(come_and_go)
        with trio.move_on_after(40):
            await stale.is_stalled.wait_value(True)
        has_stalled = stale.is_stalled.value
        if is_killed or not has_stalled:
            process.cancel()
        async with servers.instance() as successor:
            await trio.sleep(_SETTLED_S)
            await come_and_go()
            servers.expire()
            if recreates:
                servers.source.insert("tenant_1", 2)
            stale.is_stalled.value = False
            await trio.sleep(20)
            process.cancel()
        async with servers.instance() as successor:
            await come_and_go()
            assert successor.lanes == set(), steps
    servers.expire()
    servers.assert_exact("tenant_1")
    assert servers.checkpoints == servers.markers == {"tenant_named"}, steps
    return has_stalled


_PARTS = 3
"""How many tests share the steps of a scenario, so that none comes near the time limit."""


@pytest.mark.slow
@pytest.mark.parametrize("part", [0, *variants(*range(1, _PARTS))])
@pytest.mark.parametrize("stride", [3, pytest.param(1, marks=SOAK)])
@pytest.mark.parametrize(
    ("is_killed", "recreates", "first"),
    [*variants((True, False, 1), (False, False, 2)), (False, True, 3)],
)
def test_the_cleanup_of_a_dropped_collection_survives_a_crash_or_stall_at_any_step(
    is_killed, recreates, first, stride, part
):
    """An instance crashes or freezes while it removes a dropped collection's marker and checkpoint.

    Another instance takes over. Each change is stored once, even if the frozen instance wakes up
    when there is no marker left to fence it.
    """
    outcomes = []

    async def play(steps):
        outcomes.append(await _take_over_after(steps, is_killed=is_killed, recreates=recreates))

    for steps in count(min(first, stride) + part * stride, stride * _PARTS):
        run_in_virtual_time(play, steps)
        if not outcomes[-1]:
            break
    assert sum(outcomes) * stride * _PARTS > 50


async def _play(seed):
    rng, servers = random.Random(seed), _Servers()
    names = [f"tenant_{number}" for number in range(3)]
    running = []

    async def run(instance, process):
        with process:
            await instance.run()

    async with trio.open_nursery() as nursery:

        def start():
            running.append((_Instance(servers), trio.CancelScope()))
            nursery.start_soon(run, *running[-1])

        start()
        await trio.sleep(1)
        for _ in range(40):
            name, other = rng.sample(names, 2)
            exists = name in servers.source.collections()
            match rng.choice(
                ["write", "write", "drop", "drop", "rename", "expire", "fail", "wake"]
            ):
                case "write":
                    servers.source.insert(name, 2)
                case "drop" if exists:
                    servers.source.drop(name)
                case "rename" if exists:
                    servers.source.rename(name, other)
                case "expire":
                    servers.expire()
                case "fail":
                    running[-1][0].steps_left = rng.randint(1, 20)
                    start()
                case "wake" if len(running) > 1:
                    stale, process = running.pop(0)
                    stale.steps_left, stale.is_stalled.value = math.inf, False
                    process.deadline = trio.current_time() + rng.choice([0, 0.005, 1, 30])
            await trio.sleep(rng.choice([0, 0.003, 1, 12, 25, 60]))
        for _, process in running:
            process.cancel()
        await trio.sleep(30)
    for name in set(names) & set(servers.source.collections()):
        servers.source.drop(name)
    async with servers.instance():
        await trio.sleep(_SETTLED_S)
    servers.expire()
    servers.assert_exact(*names)
    assert servers.checkpoints == {"tenant_named"}


@pytest.mark.parametrize("seed", seeds(3, soak=500))
def test_random_drops_renames_and_failovers_publish_every_change_exactly_once(seed):
    """Collections are written, dropped and renamed at random, while instances freeze and wake up.

    A frozen instance is replaced, and later continues as if it were still the owner. It must cause
    no duplicates. In the end all collections are dropped, and their checkpoints must be gone.
    """
    run_in_virtual_time(_play, seed)
