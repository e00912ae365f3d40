"""Superseded markers are removed without stalling publishing, whatever consumers exist."""

import json
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from itertools import count, pairwise
from typing import NamedTuple

import pytest
import trio
from structlog.testing import capture_logs
from tests.contract.batches import batch_of
from tests.fakes.jetstream import Message
from tests.fakes.nats_server import FakeNatsServer
from tests.fakes.nats_session import FakeSession
from tests.fakes.virtual_time import unix_time, virtual_time
from tests.support.owned_stream import OwnedStream

from mnc.encode.subject import StreamSubjects
from mnc.service.stream_upkeep import keep_renewing_markers


class _Rollup(NamedTuple):
    at: float
    removed: list


def _now():
    return datetime.fromtimestamp(unix_time(), UTC).isoformat()


class _Consumer:
    def __init__(self, name, subject, ack_policy):
        self.name, self.created, self.acknowledged, self.delivered = name, _now(), 0, 0
        self.config = {"durable_name": name, "filter_subject": subject, "ack_policy": ack_policy}
        self.is_silent = False

    def info(self):
        return {
            "name": self.name,
            "created": self.created,
            "ts": _now(),
            "config": self.config,
            "num_pending": 0,
            "num_ack_pending": self.delivered - self.acknowledged,
            "ack_floor": {"stream_seq": self.acknowledged, "consumer_seq": 0},
            "delivered": {"stream_seq": self.delivered, "consumer_seq": 0, "last_active": _now()},
        }


class _World(FakeNatsServer):
    """The real driver, on a server that lists consumers and takes time to recount them."""

    name = "cs"

    def __init__(self, nursery):
        super().__init__(unix_time)
        self.nursery, self.session = nursery, FakeSession(self)
        self.port = OwnedStream(self.session, subjects=StreamSubjects("cs"), ack_timeout_s=5)
        self.consumers, self.rollups, self.latencies_s = [], [], []
        self.recount_s, self.answers_listings = 0.0, True
        self._fences, self._numbers = {}, count(1)

    @property
    def stream(self):
        return self.jetstream.streams["cs"]

    @property
    def cleanups(self):
        return [it for it in self.rollups if len(it.removed) > 1]

    @property
    def superseded(self):
        return sum("_position." in it.subject for it in self.stream.messages) - len(self._fences)

    def publish(self, message):
        if message.subject == "$JS.API.CONSUMER.LIST.cs":
            page = {"limit": 256, "total": len(self.consumers)}
            page["consumers"] = [it.info() for it in self.consumers if not it.is_silent]
            page["missing"] = [it.name for it in self.consumers if it.is_silent]
            return self.answer(message, page if self.answers_listings else None)
        if message.headers.get("Nats-Rollup"):
            removed = [
                it.stream_seq for it in self.stream.messages if it.subject == message.subject
            ]
            self.rollups.append(_Rollup(trio.current_time(), removed))
            for it in self.consumers:
                if it.config["ack_policy"] == "all":
                    assert not any(it.acknowledged < seq <= it.delivered for seq in removed)
            if len(removed) > 1 and self.recount_s:
                self.session.stalled_until = trio.current_time() + self.recount_s
                return self.nursery.start_soon(self._publish_after_recount, message)
        return super().publish(message)

    async def _publish_after_recount(self, message):
        await trio.sleep(self.recount_s)
        super().publish(message)

    def answer(self, request, answer):
        if answer and "state" in answer:
            answer["state"]["consumer_count"] = len(self.consumers)
        super().answer(request, answer)

    def add_consumer(self, subject, ack_policy="explicit", *, is_announced=True):
        consumer = _Consumer(f"c{next(self._numbers)}", subject, ack_policy)
        self.consumers.append(consumer)
        if is_announced:
            self.publish(Message(f"$JS.EVENT.ADVISORY.CONSUMER.CREATED.cs.{consumer.name}"))
        return consumer

    async def work_in_batches(self, consumer, *, batch_s):
        """Fetch all messages, work on them, and acknowledge the last."""
        while True:
            consumer.acknowledged, consumer.delivered = consumer.delivered, self.stream.last_seq
            await trio.sleep(batch_s)

    async def write(self, batches, *, every_s=0.1, collections=1):
        for number in range(batches):
            await trio.sleep(every_s)
            name, began_at = f"users{number % collections}", trio.current_time()
            self.port.open(name).keep_marker()
            fence = self._fences.get(name, 0)
            batch = batch_of(self, next(self._numbers), fence=fence, collection=name)
            self._fences[name] = await self.port.publish(batch)
            self.latencies_s.append(trio.current_time() - began_at)


@asynccontextmanager
async def _world(**config):
    async with trio.open_nursery() as nursery:
        world = _World(nursery)
        await nursery.start(world.session.run)
        await world.port.ensure()
        world.stream.configure(world.stream.config | config)
        nursery.start_soon(keep_renewing_markers, world.port)
        await trio.sleep(0.01)
        yield world
        nursery.cancel_scope.cancel()


@virtual_time
async def test_old_markers_do_not_accumulate_if_all_consumers_filter_them_out():
    """If no consumer receives markers, each new marker deletes the previous one by a NATS rollup.

    A rollup disturbs consumers that receive markers, so mnc suspends rollups if it finds one. Here
    every consumer's filter excludes markers. No old marker may be left, even though consumers are
    created, NATS disconnects, and requests to list the consumers fail.
    """
    async with _world() as world:
        for _ in range(8):
            world.add_consumer("cs.>")
            await world.write(3, every_s=0.001)
        world.session.disconnect(20)
        await trio.sleep(20)
        await world.write(3, every_s=0.001)
        world.consumers[0].is_silent = True
        await world.write(30, every_s=1)
        world.answers_listings = False
        await world.write(30, every_s=1)
    assert (world.cleanups, world.superseded) == ([], 0)


@pytest.mark.parametrize("is_announced", [True, False])
@virtual_time
async def test_marker_rollups_stop_when_an_unfiltered_consumer_is_created(is_announced):
    """`mnc` stops deleting old markers with each batch once a consumer receives the markers too.

    Such a deletion (a NATS rollup) disturbs that consumer's redeliveries. Rollups stop at once if
    NATS sends an advisory about the new consumer. Otherwise they stop within a second, and
    `stream.consumer_noticed_late` is logged.
    """
    with capture_logs() as log:
        async with _world() as world:
            await world.write(12)
            await trio.sleep(0.01)
            created_at = trio.current_time()
            world.add_consumer("", is_announced=is_announced)
            await world.write(50, every_s=0.1)
    assert world.rollups[-1].at < created_at + (0 if is_announced else 1)
    assert ("stream.consumer_noticed_late" in json.dumps(log)) != is_announced


@virtual_time
async def test_frequent_consumer_creation_barely_delays_publishing():
    """Creating a consumer before every batch adds less than 25% to the publishing latency.

    mnc has to inspect each new consumer, because deleting old markers disturbs consumers that
    receive them.
    """
    async with _world() as world:
        world.session.latency = lambda: 0.05
        for _ in range(400):
            world.consumers.clear()
            world.add_consumer("cs.>")
            await world.write(1, every_s=0.01)
    assert sum(world.latencies_s) < 1.25 * 400 * 0.05


@pytest.mark.parametrize(("recount_s", "latency_s", "within_s"), [(0.1, 0, 70), (0, 0.15, 12)])
@virtual_time
async def test_marker_cleanup_is_paced_by_server_time_not_by_latency(
    recount_s, latency_s, within_s
):
    """Removing the old markers of 100 collections must not stall publishing.

    Each removal locks the stream while nats-server recounts its consumers. If that takes 100 ms,
    mnc spreads the removals over about a minute. A network latency of 150 ms makes replies just as
    slow, but locks nothing, so the cleanup must then finish within 12 seconds.
    """
    async with _world() as world:
        world.add_consumer("")
        await world.write(700, every_s=0.01, collections=100)
        assert world.superseded == 600
        world.consumers.clear()
        world.recount_s, world.session.latency = recount_s, lambda: latency_s
        await world.write(int(within_s / (0.2 + latency_s)), every_s=0.2)
    assert (len(world.cleanups), world.superseded) == (100, 0)
    assert max(world.latencies_s) < 0.5 + 4 * latency_s


@virtual_time
async def test_a_long_marker_cleanup_pauses_for_a_minute_to_allow_redeliveries():
    """Deleting many old markers is interrupted for a minute, so that consumers get redeliveries.

    Each deletion is a NATS rollup, which empties the redelivery queue of every consumer whose
    filter includes the markers.
    """
    async with _world() as world:
        consumer, world.recount_s = world.add_consumer(""), 1
        await world.write(600, every_s=0.01, collections=50)
        consumer.acknowledged = consumer.delivered = world.stream.last_seq
        await trio.sleep(300)
    assert world.superseded == 0
    assert max(later.at - it.at for it, later in pairwise(world.rollups)) >= 60


@virtual_time
async def test_a_consumer_that_blocks_marker_cleanup_is_reported_until_it_catches_up():
    """A problem is reported if a lagging AckAll consumer prevents the deletion of old markers.

    NATS treats a deleted marker as acknowledged, which with AckAll would also acknowledge the
    events before it. Once the consumer catches up, the markers are deleted and the report clears.
    """
    async with _world() as world:
        world.add_consumer("cs.>")
        stuck = world.add_consumer("", "all")
        await world.write(400, every_s=0.2)
        stuck.delivered = world.stream.last_seq
        assert not [*world.port.marker_problems()]
        await world.write(150)
        assert [it.subject for it in world.port.marker_problems()] == [stuck.name]
        stuck.acknowledged = stuck.delivered = world.stream.last_seq
        await trio.sleep(70)
        assert ([*world.port.marker_problems()], world.superseded) == ([], 0)


@pytest.mark.parametrize("collections", [1, 10])
@virtual_time
async def test_old_markers_do_not_fill_the_stream_if_a_consumer_is_always_mid_batch(collections):
    """Old markers are deleted even if an AckAll consumer nearly always has some unacknowledged.

    Deleting such a marker would also acknowledge the events before it. So when the stream is nearly
    full, publishing waits for the consumer to catch up, and the markers are then deleted.
    """
    async with _world(max_msgs=400, max_age=15 * 10**9) as world:
        consumer = world.add_consumer("", "all")
        world.nursery.start_soon(lambda: world.work_in_batches(consumer, batch_s=4))
        await world.write(1000, collections=collections)
    assert world.cleanups


@virtual_time
async def test_a_consumer_that_never_acknowledges_stalls_publishing_only_once():
    """In a nearly full stream, publishing waits once for a stuck consumer, and then carries on.

    mnc wants to make room by deleting old markers, which is safe only after the AckAll consumer has
    acknowledged them.
    """
    async with _world(max_msgs=400) as world:
        consumer = world.add_consumer("", "all")
        await world.write(5)
        consumer.delivered = world.stream.last_seq
        await world.write(190, every_s=1)
    assert sum(it > 2 for it in world.latencies_s) == 1
