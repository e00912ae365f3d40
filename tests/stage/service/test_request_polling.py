"""Requests are found among thousands of checkpoints, without reading them all at each poll."""

from contextlib import asynccontextmanager

import pytest
import trio
from pymongo.errors import AutoReconnect
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.source import FakeSource
from tests.fakes.stream import FakeStream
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
            watching("users"), checkpoints=self.documents, streams={"cs": FakeStream()}
        )

    @property
    def lane(self):
        return self.process.supervisor.lanes.open(NAMESPACE)

    def edit(self, update):
        """Change the checkpoint as an earlier release does, without an announcement."""
        self.documents.update_one({"_id": document_key("cs", NAMESPACE)}, update)

    @asynccontextmanager
    async def running(self):
        async with self.process.running():
            await trio.sleep(10)
            assert self.lane.state == Capturing()
            yield self


@virtual_time
async def test_polls_between_two_scans_read_one_document():
    """A scan of 20,000 checkpoints every three seconds is a steady load on the primary."""
    async with _Connector(_MANY).running() as it:
        before = it.documents.examined
        await trio.sleep(60)
        assert it.documents.examined - before < 45  # with checkpoints and 15 heartbeats


@virtual_time
async def test_the_supervisor_visits_no_quiet_collection(monkeypatch):
    """Neither to apply requests, nor to report the progress of the readers."""
    async with _Connector(0).running() as it:
        visits = []
        with monkeypatch.context() as patch:
            for field in ("requests", "stage"):
                patch.setattr(OwnedCollection, field, property(visits.append))
            it.process.supervisor.apply_requests({})
            assert len(it.process.supervisor.readings()) == 1
        assert not visits


@virtual_time
async def test_a_command_takes_effect_at_the_next_poll():
    """However many checkpoints there are."""
    async with _Connector(_MANY).running() as it:
        await it.requests.pause(NAMESPACE)
        await trio.sleep(_POLL_S)
        assert it.lane.state == Paused()
        await trio.sleep(_POLL_S)
        await it.requests.resume(NAMESPACE)
        await trio.sleep(_POLL_S)
        assert it.lane.state == Capturing()


@pytest.mark.parametrize(("others", "within_s"), [(0, _POLL_S), (_MANY, _SCAN_S + _POLL_S)])
@virtual_time
async def test_a_request_without_an_announcement_is_found(others, within_s):
    """Earlier releases announce nothing. The end of a known pause needs no scan."""
    async with _Connector(others).running() as it:
        it.edit({"$set": {PAUSED: new_pause()}})
        await trio.sleep(within_s)
        assert it.lane.state == Paused()
        it.edit({"$unset": {PAUSED: ""}})
        await trio.sleep(_POLL_S)
        assert it.lane.state == Capturing()


@virtual_time
async def test_a_pause_that_a_lane_finds_first_stays_in_force():
    """Otherwise the lane would restart at each poll, and the instance wouldn't stay ready."""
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
async def test_a_command_is_prompt_without_a_place_for_announcements():
    """That document is missing from a drop of the checkpoint collection until a lane starts."""
    async with _Connector(_MANY).running() as it:
        it.documents.delete_one({"_id": STORE_KEY})
        await it.requests.pause(NAMESPACE)
        await trio.sleep(_POLL_S)
        assert it.lane.state == Paused()


@virtual_time
async def test_an_announcement_outlasts_a_failed_scan(monkeypatch):
    """Or the request would wait for the next periodic scan."""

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
async def test_a_command_succeeds_although_its_announcement_fails():
    """The request is stored by then, and will be carried out."""
    async with _Connector(_MANY).running() as it:
        faults = iter([None, AutoReconnect()])
        it.documents.faults = lambda: next(faults, None)
        assert await it.requests.pause(NAMESPACE)
        await trio.sleep(_SCAN_S + _POLL_S)
        assert it.lane.state == Paused()
