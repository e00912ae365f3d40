"""A rollup of old markers is postponed while it could make a consumer miss events."""

import json

import pytest
import trio
from tests.contract.batches import batch_of, marker_of
from tests.fakes.values import token

from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsRefusedError
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers import exposed_consumers, marker_placement, rollup_guard
from mnc.nats.markers.retired_markers import RetiredMarkers
from mnc.nats.read import durable_consumers
from mnc.nats.read.pull import pull

pytestmark = pytest.mark.usefixtures("deadline")

_BATCHES = 25


class _Stream:
    """A stream with enough superseded markers for a rollup."""

    def __init__(self, harness, session):
        self.harness, self.session, self.name = harness, session, harness.name

    async def add_consumer(self, ack_policy, *filters):
        config = {"durable_name": "worker", "ack_policy": ack_policy}
        config["filter_subjects"] = [it.replace("cs", self.name) for it in filters]
        body = json.dumps({"stream_name": self.name, "config": config}).encode()
        verb = f"$JS.API.CONSUMER.DURABLE.CREATE.{self.name}.worker"
        # The advisory follows the answer. If it arrived during a round, it would postpone that.
        advisory, created = f"$JS.EVENT.ADVISORY.CONSUMER.CREATED.{self.name}.worker", trio.Event()
        async with self.session.subscription(advisory, lambda _: created.set()):
            assert b'"error"' not in (await self.session.request(verb, body, timeout_s=10)).data
            await created.wait()
        await self.harness.ask("STREAM.INFO")  # by now, the guard's subscription has it too

    async def fetch(self, count=2 * _BATCHES):
        return await pull(self.session, self.name, "worker", {"batch": count, "expires": 10**10})

    async def acknowledge(self, messages):
        for message in messages:
            await self.session.request(message.reply, b"", timeout_s=10)

    async def rolls_up(self):
        await self.harness.port.renew_markers()
        stored = await self.harness.stored()
        return {1: True, _BATCHES: False}[
            sum(it.subject == marker_of(self.harness) for it in stored)
        ]


@pytest.fixture
async def stream(jetstream, nats_session, monkeypatch):
    """Publish beside an unfiltered consumer, which is deleted afterwards."""
    monkeypatch.setattr(marker_placement, "_MIN_BUDGET", 20)
    stream, port, fence = _Stream(jetstream, nats_session), jetstream.port, 0
    await port.ensure()
    await stream.add_consumer("explicit")
    await port.read_position("users")
    port.open("users").keep_marker()
    for number in range(_BATCHES):
        fence = await port.publish(batch_of(jetstream, number + 1, fence=fence))
    await nats_session.request(f"$JS.API.CONSUMER.DELETE.{stream.name}.worker", b"", timeout_s=10)
    async with port.noticing_consumers():
        yield stream


@pytest.fixture
def rested(monkeypatch):
    monkeypatch.setattr(rollup_guard, "_REST_S", 0)


@pytest.mark.parametrize(
    ("consumer", "is_exposed"),
    [
        (("all", "cs.>"), False),
        (("none",), False),
        (("explicit",), True),
        (("all", "*.users"), True),
    ],
)
async def test_marker_rollups_are_throttled_only_for_a_consumer_that_must_acknowledge_markers(
    stream, consumer, is_exposed
):
    """`mnc` removes old markers less often if a consumer receives and acknowledges markers too.

    A rollup is a message whose `Nats-Rollup` header removes the earlier markers on its subject. It
    also empties the redelivery queue of such a consumer.
    """
    await stream.add_consumer(*consumer)
    assert await stream.rolls_up() != is_exposed


async def test_marker_rollups_are_throttled_if_consumers_cannot_be_listed(stream, monkeypatch):
    """Without the permission to list consumers, mnc removes old markers only occasionally.

    A rollup is a message whose `Nats-Rollup` header removes the earlier markers on its subject. It
    can disturb consumers that mnc can't see, so it waits: here, until another 300 MB have been
    published.
    """

    async def deny(*_):
        raise NatsRefusedError("denied")

    monkeypatch.setattr(durable_consumers.ConsumerLister, "page", deny)
    await stream.add_consumer("explicit", "cs.>")
    assert not await stream.rolls_up()
    stream.harness.port.estimator.note_published(300_000_000, messages=1)
    assert await stream.rolls_up()


@pytest.mark.usefixtures("rested")
@pytest.mark.parametrize(("ack_policy", "needed"), [("all", 2 * _BATCHES), ("explicit", 1)])
async def test_a_marker_rollup_waits_while_it_would_implicitly_acknowledge_a_consumers_events(
    stream, ack_policy, needed
):
    """Old markers aren't removed while that would acknowledge events on a consumer's behalf.

    A rollup is a message whose `Nats-Rollup` header removes the earlier markers on its subject.
    NATS treats a delivered marker that is removed as acknowledged. With the ack policy `all`, for
    example, that also acknowledges the unprocessed events before it.
    """
    await stream.add_consumer(ack_policy)
    messages = await stream.fetch()
    await stream.acknowledge(messages[: needed - 1])
    assert not await stream.rolls_up()
    await stream.acknowledge(messages[needed - 1 : needed])
    assert await stream.rolls_up()


@pytest.mark.usefixtures("rested")
async def test_an_abandoned_consumer_blocks_marker_rollups_only_until_its_pending_events_are_gone(
    stream, monkeypatch
):
    """An inactive consumer stops blocking the removal of old markers once its events are purged.

    A rollup is a message whose `Nats-Rollup` header removes the earlier markers on its subject. It
    is postponed while NATS would, as a side effect, acknowledge events that a consumer has received
    but not yet processed.
    """
    monkeypatch.setattr(durable_consumers, "_ACTIVE_S", 0)
    await stream.add_consumer("all")
    await stream.fetch(4)
    assert not await stream.rolls_up()
    await stream.harness.ask("STREAM.PURGE", {"filter": f"{stream.name}.>", "seq": 10})
    assert await stream.rolls_up()


@pytest.mark.usefixtures("rested")
@pytest.mark.parametrize(
    ("version", "is_safe"), [((2, 14, 6), False), ((2, 14, 11), True), ((2, 15, 0), False)]
)
async def test_a_marker_rollup_is_skipped_if_it_would_make_a_multi_filter_consumer_miss_events(
    stream, monkeypatch, version, is_safe
):
    """On affected nats-server versions, old markers are kept for a consumer with several filters.

    A rollup is a message whose `Nats-Rollup` header removes the earlier markers on its subject. If
    one of the consumer's filters is the marker's subject, those versions move the consumer past its
    unread events.
    """
    monkeypatch.setattr(exposed_consumers, "versions_in", lambda _: [version])
    await stream.add_consumer("none", "cs.users.>", "cs_position.users")
    assert await stream.rolls_up() == is_safe


@pytest.mark.parametrize(("is_pending", "rollup"), [(True, None), (False, "sub")])
async def test_the_cleanup_of_a_dropped_collection_does_not_roll_up_unacknowledged_markers(
    stream, is_pending, rollup
):
    """A dropped collection's old markers are removed only if the consumer has acknowledged them.

    NATS treats a delivered marker that is removed as acknowledged. With the ack policy `all`, for
    example, that also acknowledges the unprocessed events before it.
    """
    await stream.add_consumer("all")
    messages = await stream.fetch()
    await stream.acknowledge([] if is_pending else messages[-1:])
    api = StreamApi(stream.session, stream=stream.name)
    assert await RetiredMarkers(api, StreamSubjects(api.stream)).expire("users", before=token(99))
    (retired,) = await api.last_messages([marker_of(stream.harness)])
    assert (retired.headers["Nats-TTL"], retired.headers.get("Nats-Rollup")) == ("never", rollup)


@pytest.mark.parametrize("discard", ["new", "old"])
async def test_a_postponed_marker_rollup_runs_early_if_the_stream_is_nearly_full(stream, discard):
    """Old markers are removed early from a nearly full stream, but only with `discard: new`.

    A rollup is a message whose `Nats-Rollup` header removes the earlier markers on its subject. mnc
    postpones it to protect consumers, but a full stream with `discard: new` would reject it. With
    `discard: old`, the rollup stays postponed.
    """
    await stream.harness.amend({"max_msgs": 2 * _BATCHES + 20, "discard": discard})
    await stream.add_consumer("explicit")
    await stream.acknowledge(await stream.fetch())
    assert not await stream.rolls_up()
    await stream.harness.port.publish(
        batch_of(stream.harness, *range(100, 112), collection="movies")
    )
    assert await stream.rolls_up() == (discard == "new")


@pytest.mark.usefixtures("rested")
async def test_a_marker_rollup_waits_for_a_consumer_that_is_about_to_acknowledge(
    stream, monkeypatch
):
    """If an unacknowledged marker blocks the removal of old markers (a rollup), mnc checks again.

    A busy collection's last marker is almost always unacknowledged at the first check, so giving up
    at once would let the markers pile up.
    """
    await stream.add_consumer("all")
    look, messages = rollup_guard.RollupGuard.look, await stream.fetch()

    async def look_and_acknowledge(guard):
        await look(guard)
        await stream.acknowledge(messages[-1:])

    monkeypatch.setattr(rollup_guard.RollupGuard, "look", look_and_acknowledge)
    assert await stream.rolls_up()
