"""Operators' requests are found among thousands of checkpoints, without a scan at each poll.

A command stores its request in a checkpoint, and then *announces* it in one shared document.
Instances poll that document, and otherwise scan only rarely.
"""

from contextlib import asynccontextmanager

import pytest
import trio
from pymongo.errors import AutoReconnect
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.nats import FakeNats
from tests.fakes.source import FakeSource
from tests.fakes.values import NAMESPACE
from tests.fakes.virtual_time import virtual_time
from tests.stage.single_instance import SingleInstance, watching

from mnc.lifecycle import Capturing, Paused
from mnc.mongo.checkpoints import paced_search
from mnc.mongo.checkpoints.own_documents import PAUSED, STORE_KEY, document_key, new_pause
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.service.supervisor import OwnedCollection

_MANY = 110
_SCAN_S = 100
"""The time between two scans of _MANY documents."""
_POLL_S = 4


@pytest.fixture(autouse=True)
def _scaled_down(monkeypatch):
    monkeypatch.setattr(paced_search, "_FEW_DOCUMENTS", 10)
    monkeypatch.setattr(paced_search, "_SCANNED_PER_S", 1)


class _Connector:
    """Watches one collection, beside `others` documents in the checkpoint collection."""

    def __init__(self, others):
        source = FakeSource()
        self.documents = FakeCheckpointCollection(source)
        for number in range(others):
            self.documents.update_one({"_id": number}, {}, upsert=True)
        place = {"collection": "", "stream_of": lambda _: "cs"}
        self.requests = MongoRequests(self.documents, **place)
        self.process = SingleInstance(
            watching("users"), checkpoints=self.documents, nats=FakeNats()
        )

    @property
    def lane(self):
        return self.process.supervisor.lanes.open(NAMESPACE)

    def edit(self, update):
        """Change the checkpoint as an earlier version of mnc does, without an announcement."""
        self.documents.update_one({"_id": document_key("cs", NAMESPACE)}, update)

    @asynccontextmanager
    async def running(self):
        async with self.process.running():
            await trio.sleep(10)
            assert self.lane.state == Capturing()
            yield self


@virtual_time
async def test_polling_for_operator_requests_does_not_scan_all_checkpoints_each_time():
    """Instances poll for requests such as `mnc pause` without reading every checkpoint.

    Scanning 20,000 checkpoints every three seconds would put a steady load on the primary.
    """
    async with _Connector(_MANY).running() as it:
        before = it.documents.examined
        await trio.sleep(60)
        assert it.documents.examined - before < 45  # with checkpoints and 15 heartbeats


@virtual_time
async def test_the_periodic_work_of_the_supervisor_skips_idle_collections(monkeypatch):
    """The supervisor, which manages an instance's lanes, does no periodic work per idle lane.

    Neither applying requests such as `mnc pause` nor collecting the progress of the change streams
    accesses an idle collection's state.
    """
    async with _Connector(0).running() as it:
        visits = []
        with monkeypatch.context() as patch:
            for field in ("requests", "stage"):
                patch.setattr(OwnedCollection, field, property(visits.append))
            it.process.supervisor.apply_requests({})
            assert len(it.process.supervisor.readings()) == 1
        assert not visits


@pytest.mark.parametrize("gap_s", [0, 0.3, 1.7, 2.45, 4])
@virtual_time
async def test_pause_and_resume_take_effect_within_half_a_second(gap_s):
    """`mnc pause` and `mnc resume` take effect at once, even with many collections.

    Both update one document that the instances poll, so they don't have to wait for the infrequent
    scan of all checkpoints.
    """
    async with _Connector(_MANY).running() as it:
        await trio.sleep(gap_s)
        await it.requests.pause(NAMESPACE)
        await trio.sleep(0.5)
        assert it.lane.state == Paused()
        await trio.sleep(gap_s)
        await it.requests.resume(NAMESPACE)
        await trio.sleep(0.5)
        assert it.lane.state == Capturing()


@pytest.mark.parametrize(("others", "within_s"), [(0, _POLL_S), (_MANY, _SCAN_S + _POLL_S)])
@virtual_time
async def test_a_pause_written_directly_to_a_checkpoint_is_found_by_the_periodic_scan(
    others, within_s
):
    """A pause takes effect even if it is only written to the collection's checkpoint.

    `mnc pause` also updates one document that the instances poll, but earlier versions of mnc
    don't. The slower scan of all checkpoints finds such a pause. From then on each poll reads that
    checkpoint, so removing the pause takes effect within seconds.
    """
    async with _Connector(others).running() as it:
        it.edit({"$set": {PAUSED: new_pause()}})
        await trio.sleep(within_s)
        assert it.lane.state == Paused()
        it.edit({"$unset": {PAUSED: ""}})
        await trio.sleep(_POLL_S)
        assert it.lane.state == Capturing()


@virtual_time
async def test_a_pause_that_a_starting_lane_finds_before_the_poller_stays_in_force():
    """A lane that reads a pause from its checkpoint at startup stays paused.

    The background task that polls for requests hasn't seen this pause yet. If that counted as a
    resume, the lane would restart at each poll, and the instance wouldn't stay ready.
    """
    async with _Connector(_MANY).running() as it:
        it.edit({"$set": {PAUSED: new_pause()}})
        it.process.supervisor.assign({})
        await trio.sleep(1)
        it.process.supervisor.assign({NAMESPACE: 0})
        await trio.sleep(0.5)
        paused = it.lane.state
        assert paused == Paused()
        await trio.sleep(30)
        assert it.lane.state is paused


@virtual_time
async def test_a_pause_takes_effect_promptly_without_the_document_that_signals_new_requests():
    """`mnc pause` notifies instances through one document that they poll, which may be missing.

    That is the case after the checkpoint collection is dropped, until a lane starts. The pause
    still takes effect at the next poll.
    """
    async with _Connector(_MANY).running() as it:
        it.documents.delete_one({"_id": STORE_KEY})
        await it.requests.pause(NAMESPACE)
        await trio.sleep(_POLL_S)
        assert it.lane.state == Paused()


@virtual_time
async def test_a_failed_scan_for_a_new_request_is_retried_at_the_next_poll(monkeypatch):
    """When notified of a request, an instance searches the checkpoints. Here that query fails.

    Without a prompt retry, `mnc pause` would have to wait for the infrequent periodic scan.
    """

    def fail():
        raise AutoReconnect

    async with _Connector(_MANY).running() as it:
        with monkeypatch.context() as patch:
            patch.setattr(it.documents, "estimated_document_count", fail)
            await it.requests.pause(NAMESPACE)
            await trio.sleep(_POLL_S)
        assert it.lane.state == Capturing()
        await trio.sleep(_POLL_S)
        assert it.lane.state == Paused()


@virtual_time
async def test_a_command_succeeds_even_if_it_fails_to_notify_the_instances():
    """`mnc pause` stores its request in the checkpoint, and then notifies the instances.

    If only the notification fails, their next periodic scan of all checkpoints finds the request.
    """
    async with _Connector(_MANY).running() as it:
        faults = iter([None, AutoReconnect()])
        it.documents.faults = lambda: next(faults, None)
        assert await it.requests.pause(NAMESPACE)
        await trio.sleep(_SCAN_S + _POLL_S)
        assert it.lane.state == Paused()
