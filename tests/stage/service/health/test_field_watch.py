"""An instance has one budget for the probes of all its collections, and stores what they find."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio
from pymongo.errors import AutoReconnect
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.faults import Script
from tests.fakes.virtual_time import virtual_time
from tests.stage.single_instance import watching

from mnc.errors import SourceUnavailableError
from mnc.lifecycle import Lifecycles
from mnc.model import Namespace, QueryEvidence
from mnc.mongo.checkpoints.own_documents import ANNOUNCEMENT, STORE_KEY, document_key
from mnc.mongo.filters import collection_probe
from mnc.mongo.filters.census import Census
from mnc.mongo.filters.misses import Miss
from mnc.mongo.filters.record import Report
from mnc.service.health.field_watch import FieldWatch

_FITS, _MISFIT = (), (Report("MONGO_QUERY", ("a",), "nothing matches", "sample", ""),)


class _Instance:
    """Some lanes, and a MongoDB that takes `probe_s` for each probe. The answer None runs it."""

    probe_s = 1

    def __init__(self, answers, checkpoints):
        self.answers, self.probes, self.lanes = answers, Counter(), Lifecycles()
        self.database, self.ask_store = checkpoints.database, checkpoints.ask_store
        for name in answers:
            self.lane(name)

    def lane(self, name):
        lane = self.lanes.open(Namespace("shop", name))
        lane.queried(QueryEvidence(dropped=name.encode()))  # tells `ask_source` whose probe it is
        return lane

    def reported(self):
        return [it.collection.collection for it in self.lanes.warnings()]

    async def ask_source(self, probe, seen, now):
        name = seen.evidence.dropped.decode()
        self.probes[name] += 1
        await trio.sleep(self.probe_s)
        if isinstance(answer := self.answers[name], Exception):
            raise answer
        if answer is None:
            return probe(seen, now)
        probe.__self__._misfits = answer
        return False


@asynccontextmanager
async def _watching(checkpoints=None, **answers):
    instance = _Instance(answers, checkpoints or FakeCheckpointCollection())
    async with trio.open_nursery() as nursery:
        watch = FieldWatch(instance, watching("*", mongo_query={"a": 1}), instance.lanes, tuple)
        nursery.start_soon(watch.run)
        yield instance
        nursery.cancel_scope.cancel()


@virtual_time
async def test_a_collection_that_fitted_is_probed_again_even_if_another_one_fails():
    slow = SourceUnavailableError("no answer")
    async with _watching(slow=slow, orders=_FITS, users=_MISFIT) as instance:
        await trio.sleep(3600)
        assert instance.reported() == ["users"]
        instance.answers |= {"users": _FITS, "orders": _MISFIT}
        await trio.sleep(20)
        assert instance.reported() == ["orders"]


@virtual_time
async def test_many_collections_take_a_fifth_of_the_time_and_each_gets_its_turn():
    async with _watching(**{f"c{it}": _FITS for it in range(300)}) as instance:
        await trio.sleep(1499)
        assert [*instance.probes.values()] == [1] * 300
        instance.probe_s = 0
        await trio.sleep(301)
        assert [*instance.probes.values()] == [2] * 300


@virtual_time
async def test_a_new_or_swapped_collection_does_not_wait_for_its_turn():
    async with _watching(**{f"c{it}": _FITS for it in range(300)}) as instance:
        await trio.sleep(1500)
        instance.answers |= {"new": _MISFIT, "c150": _MISFIT}
        instance.lane("new")
        instance.lane("c150").skipped_boundary()
        await trio.sleep(15)
        assert sorted(instance.reported()) == ["c150", "new"]


_NAMES = [f"c{it}" for it in range(60)]


@pytest.fixture
def checkpoints(monkeypatch):
    """Provide the checkpoint collection. No document of any collection has the queried field."""
    miss = Miss("MONGO_QUERY", "nothing of {}", "no field", ("a",))
    monkeypatch.setattr(collection_probe, "find_layout", lambda *_: "plain")
    monkeypatch.setattr(collection_probe, "take_census", lambda *_: Census(20, Counter(), {}))
    monkeypatch.setattr(collection_probe, "find_misses", lambda *_: [miss])
    return FakeCheckpointCollection()


def _set(checkpoints, name, **fields):
    key = document_key("cs", Namespace("shop", name))
    checkpoints.update_one({"_id": key}, {"$set": fields}, upsert=True)


def _recorded(checkpoints):
    return len(checkpoints.find({"fieldRecord": {"$exists": True}}))


@virtual_time
async def test_reports_return_and_are_dismissed_without_waiting_for_a_probe(checkpoints):
    """A round of probes takes five minutes here, and the alert must not resolve meanwhile."""
    for name in _NAMES:
        _set(checkpoints, name, epoch=0)
    async with _watching(checkpoints, **dict.fromkeys(_NAMES)):
        await trio.sleep(310)
    async with _watching(checkpoints, **dict.fromkeys(_NAMES)) as instance:
        await trio.sleep(1)
        assert sorted(instance.reported()) == sorted(_NAMES)
        for name in _NAMES[1:]:
            _set(checkpoints, name, dismissedFields=[{"setting": "MONGO_QUERY", "path": "a"}])
        checkpoints.update_one({"_id": STORE_KEY}, {"$set": {ANNOUNCEMENT: "1"}}, upsert=True)
        await trio.sleep(15)
        assert instance.reported() == _NAMES[:1]


@virtual_time
async def test_a_record_waits_for_its_checkpoint_and_is_written_only_once(checkpoints):
    async with _watching(checkpoints, users=None) as instance:
        await trio.sleep(60)
        assert (instance.reported(), checkpoints.find({})) == (["users"], [])
        _set(checkpoints, "users", epoch=0)
        await trio.sleep(60)
        changed = checkpoints.changed
        await trio.sleep(600)
        assert (_recorded(checkpoints), changed.is_set()) == (1, False)


@virtual_time
async def test_a_record_that_cannot_be_read_is_not_replaced(checkpoints):
    _set(checkpoints, "users", dismissedFields=[{"setting": "MONGO_QUERY", "path": "a"}, 1])
    checkpoints.faults = Script(*[AutoReconnect("down")] * 5)
    async with _watching(checkpoints, users=None) as instance:
        await trio.sleep(60)
        assert (instance.reported(), instance.probes["users"] > 0) == ([], True)


@virtual_time
async def test_the_same_report_has_the_same_text_in_every_collection(checkpoints):
    """Otherwise one misspelt query would be a separate problem for each tenant."""
    async with _watching(checkpoints, **dict.fromkeys(_NAMES[:3])) as instance:
        await trio.sleep(60)
        reasons = [problem.reason for problem in instance.lanes.warnings()]
    assert (len(reasons), len({*reasons})) == (3, 1)
