"""An instance has one budget for the probes of all its collections."""

from collections import Counter
from contextlib import asynccontextmanager

import trio
from tests.fakes.virtual_time import virtual_time
from tests.stage.single_instance import watching

from mnc.errors import Reason, SourceUnavailableError
from mnc.lifecycle import Lifecycles
from mnc.model import Namespace, QueryEvidence
from mnc.mongo.filters.collection_probe import Probed
from mnc.service.health.field_watch import FieldWatch

_MISFIT = Probed([Reason("the query doesn't fit")])


class _Instance:
    """Some lanes, and a MongoDB that takes `probe_s` for each probe."""

    probe_s = 1

    def __init__(self, answers):
        self.answers, self.probes, self.lanes = answers, Counter(), Lifecycles()
        for name in answers:
            self.lane(name)

    def lane(self, name):
        lane = self.lanes.open(Namespace("shop", name))
        lane.queried(QueryEvidence(dropped=name.encode()))  # tells `ask_source` whose probe it is
        return lane

    def reported(self):
        return [it.collection.collection for it in self.lanes.warnings()]

    async def ask_source(self, _probe, evidence, *_):
        name = evidence.dropped.decode()
        self.probes[name] += 1
        await trio.sleep(self.probe_s)
        if isinstance(answer := self.answers[name], Exception):
            raise answer
        return answer


@asynccontextmanager
async def _watching(**answers):
    instance = _Instance(answers)
    async with trio.open_nursery() as nursery:
        watch = FieldWatch(instance, watching("*", mongo_query={"a": 1}), instance.lanes, tuple)
        nursery.start_soon(watch.run)
        yield instance
        nursery.cancel_scope.cancel()


@virtual_time
async def test_a_collection_that_fitted_is_probed_again_even_if_another_one_fails():
    slow = SourceUnavailableError("no answer")
    async with _watching(slow=slow, orders=Probed(), users=_MISFIT) as instance:
        await trio.sleep(3600)
        assert instance.reported() == ["users"]
        instance.answers |= {"users": Probed(), "orders": _MISFIT}
        await trio.sleep(20)
        assert instance.reported() == ["orders"]


@virtual_time
async def test_many_collections_take_a_fifth_of_the_time_and_each_gets_its_turn():
    async with _watching(**{f"c{it}": Probed() for it in range(300)}) as instance:
        await trio.sleep(1499)
        assert [*instance.probes.values()] == [1] * 300
        instance.probe_s = 0
        await trio.sleep(301)
        assert [*instance.probes.values()] == [2] * 300


@virtual_time
async def test_a_new_or_swapped_collection_does_not_wait_for_its_turn():
    async with _watching(**{f"c{it}": Probed() for it in range(300)}) as instance:
        await trio.sleep(1500)
        instance.answers |= {"new": _MISFIT, "c150": _MISFIT}
        instance.lane("new")
        instance.lane("c150").untold("rename", 1)
        await trio.sleep(15)
        assert sorted(instance.reported()) == ["c150", "c150", "new"]  # with `drop_unpublished`
