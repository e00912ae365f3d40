"""Each collection's filters are probed at a bounded cost, until they pass something."""

from collections import Counter
from contextlib import asynccontextmanager

import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.single_instance import watching

from mnc.errors import SourceUnavailableError
from mnc.lifecycle import Lifecycles
from mnc.model import Namespace, QueryEvidence
from mnc.mongo.filters.misses import Miss
from mnc.service.health.misfit_watch import MisfitWatch

_MISFIT = Miss("the query misses {}", "it doesn't fit")


class _Instance:
    """Some lanes, and a MongoDB that takes a second for each probe."""

    def __init__(self, answers):
        self.answers, self.probes, self.lanes = answers, Counter(), Lifecycles()
        for name in answers:
            self.lane(name)

    def lane(self, name):
        return self.lanes.open(Namespace("shop", name))

    def reported(self):
        return [it.collection.collection for it in self.lanes.warnings()]

    async def ask_source(self, _find, _mongo, namespace, *_):
        self.probes[namespace.collection] += 1
        await trio.sleep(1)
        if isinstance(answer := self.answers[namespace.collection], Exception):
            raise answer
        return answer


@asynccontextmanager
async def _watching(**answers):
    instance = _Instance(answers)
    async with trio.open_nursery() as nursery:
        watch = MisfitWatch(instance, watching("*", mongo_query={"a": 1}), instance.lanes)
        nursery.start_soon(watch.run)
        yield instance
        nursery.cancel_scope.cancel()


@virtual_time
async def test_only_a_misfit_is_reported_and_only_until_the_documents_fit():
    answers = {"slow": SourceUnavailableError("no answer"), "jobs": [Miss("{}")], "empty": None}
    async with _watching(**answers, orders=[], users=[_MISFIT]) as instance:
        await trio.sleep(30)
        assert instance.reported() == ["users"]
        await trio.sleep(3600)
        instance.answers |= {"users": [], "empty": [_MISFIT]}
        await trio.sleep(620)
        assert instance.reported() == ["empty"]
        assert instance.probes["orders"] == 1
        assert instance.probes["jobs"] < 20


@virtual_time
async def test_a_dropped_event_has_an_empty_collection_probed_at_once():
    async with _watching(outbox=None) as instance:
        await trio.sleep(3600)
        instance.answers["outbox"] = [_MISFIT]
        instance.lane("outbox").queried(QueryEvidence(dropped=b"document"))
        await trio.sleep(5)
        assert instance.reported() == ["outbox"]


@virtual_time
async def test_many_collections_take_a_fifth_of_the_time_and_each_gets_its_turn():
    async with _watching(**{f"c{it}": None for it in range(300)}, last=[_MISFIT]) as instance:
        await trio.sleep(1502)
        assert set(instance.probes.values()) == {1}
        assert instance.reported() == ["last"]
