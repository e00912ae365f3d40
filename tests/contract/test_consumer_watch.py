"""Monitoring the backlog of durable consumers on a real stream, and the requests it takes."""

import json
from dataclasses import replace
from datetime import UTC, datetime

import pytest
import trio

from mnc.config import load_settings
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read import durable_consumers
from mnc.nats.read.durable_consumers import ConsumerLister
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.read.pull import pull
from mnc.service.health.consumer_watch import ConsumerWatch

pytestmark = pytest.mark.usefixtures("deadline")

_HOUR_NS = 3600 * 10**9


class _Stream:
    def __init__(self, api):
        self.api, self.lookup = api, MessageLookup(api)
        source = {"MONGO_URI": "mongodb://127.0.0.1/shop", "MONGO_WATCH_COLLECTIONS": "*"}
        subjects = load_settings(source | {"NATS_STREAM_NAME": api.stream}).subjects_of(api.stream)
        self.watch = ConsumerWatch(self.lookup, ConsumerLister(self.api), subjects)

    async def add(self, name, collection):
        subject = f"{self.api.stream}.{collection}.>"
        config = {"durable_name": name, "ack_policy": "explicit", "filter_subject": subject}
        body = json.dumps({"stream_name": self.api.stream, "config": config}).encode()
        verb = f"$JS.API.CONSUMER.DURABLE.CREATE.{self.api.stream}.{name}"
        assert b'"error"' not in (await self.api.session.request(verb, body, timeout_s=10)).data

    async def write(self, collection):
        """Publish an event, and return the time at which it was stored."""
        reply = await self.api.store(f"{self.api.stream}.{collection}.insert.1", b"{}")
        return (await self.api.message(reply["seq"])).stored_at_s

    async def take(self, name, *, acknowledges=True):
        request = {"batch": 1, "expires": 5 * 10**9}
        (message,) = await pull(self.api.session, self.api.stream, name, request)
        if acknowledges:
            await self.api.session.request(message.reply, b"", timeout_s=10)

    async def look(self, *, at_s=None, times=2):
        """Return the problems that the monitor finds when the server's clock is at `at_s`."""
        await trio.sleep(0.2)  # the server updates a consumer's backlog in the background
        for _ in range(times):
            info = await self.api.info()
            if at_s is not None:
                info = replace(info, answered=datetime.fromtimestamp(at_s, UTC).isoformat())
            await self.watch.look(info, None)
        return {it.subject: it.kind.code for it in self.watch.problems()}


@pytest.fixture
async def stream(jetstream, nats_session):
    await jetstream.port.ensure()
    await jetstream.amend({"max_age": 3 * _HOUR_NS})
    return _Stream(StreamApi(nats_session, stream=jetstream.name))


async def test_a_consumer_is_reported_when_its_unprocessed_events_are_about_to_expire(stream):
    """A consumer is reported as `consumer_behind` when an event in its backlog nears `max_age`.

    The backlog includes both undelivered and unacknowledged events. If the event is still
    unacknowledged after `max_age`, the report changes to `consumer_lost_events`.
    """
    at_s = await stream.write("users")
    for name in ("stopped", "stuck", "done"):
        await stream.add(name, "users")
    await stream.take("stuck", acknowledges=False)
    await stream.take("done")
    assert await stream.look(at_s=at_s + 7000) == {"stuck": "consumer_stuck"}
    behind = dict.fromkeys(["stopped", "stuck"], "consumer_behind")
    assert await stream.look(at_s=at_s + 7300) == behind
    assert [it["backlog"] for it in stream.watch.statuses()] == [1, 1, 0]
    await stream.take("stopped")
    assert await stream.look(at_s=at_s + 11_000) == {"stuck": "consumer_lost_events"}


async def test_a_consumer_that_keeps_lagging_by_the_whole_retention_is_reported_as_losing_events(
    stream,
):
    """The consumer makes progress, but its oldest unread event is always about to expire.

    The first two checks report `consumer_behind`, and the third `consumer_lost_events`.
    """
    times_s = [await stream.write("users") for _ in range(4)]
    await stream.add("slow", "users")
    found = []
    for at_s in times_s[:3]:
        found += (await stream.look(at_s=at_s + 10_799)).values()
        await stream.take("slow")
    assert found == ["consumer_behind", "consumer_behind", "consumer_lost_events"]
    stream.watch.losses.clear()  # as after recording them
    assert await stream.look() == {}


@pytest.mark.parametrize("is_large", [False, True])
async def test_consumer_lag_is_measured_from_the_oldest_unread_event_not_the_ack_floor(
    stream, monkeypatch, is_large
):
    """A consumer of an idle collection isn't reported as lagging just because a new event arrives.

    Its last acknowledgement is old, but it had nothing to read since. So mnc looks up the oldest
    unread event, and uses that event's age. In a large stream (`is_large`), this lookup must not
    use the consumer's subject filter, because a filtered search would block publishing.
    """
    await stream.write("movies")
    await stream.add("quiet", "movies")
    await stream.take("quiet")
    other_s = await stream.write("users")
    searched, first = [], stream.lookup.first
    stream.lookup.first = lambda subject, start: searched.append(subject) or first(subject, start)
    if is_large:
        monkeypatch.setattr(durable_consumers, "_SEARCHED_BYTES", 0)
        await stream.look()
    own_s = await stream.write("movies")
    assert await stream.look(at_s=(other_s + own_s) / 2 + 7200, times=5) == {}
    assert searched == [stream.api.stream + (".>" if is_large else ".movies.>")]
    assert await stream.look(at_s=own_s + 7201) == {"quiet": "consumer_behind"}


@pytest.mark.slow
async def test_each_poll_lists_one_page_of_consumers_and_a_lagging_consumer_is_shown_first(stream):
    """To monitor consumer lag, mnc fetches one page of 256 JetStream consumers per poll.

    The status shows only 100 of the 301 consumers, so the one that lags must come first.
    """
    at_s = await stream.write("users")
    for number in range(300):
        await stream.add(f"idle{number}", "movies")
    await stream.add("last", "users")
    await stream.look(times=1)
    assert stream.watch.count == 256
    assert await stream.look(at_s=at_s + 8000, times=3) == {"last": "consumer_behind"}
    statuses = stream.watch.statuses()
    assert (stream.watch.count, len(statuses), statuses[0]["name"]) == (301, 100, "last")


@pytest.mark.slow
async def test_deleting_consumers_between_two_pages_hides_no_other_consumer(stream, monkeypatch):
    """The deletions move later consumers onto the first page, which has already been read."""
    names = [f"worker{it:03}" for it in range(300)]
    for name in names:
        await stream.add(name, "users")
    page, doomed = ConsumerLister.page, []

    async def after_deletions(lister, offset):
        while offset and doomed:
            subject = f"$JS.API.CONSUMER.DELETE.{stream.api.stream}.{doomed.pop()}"
            await stream.api.session.request(subject, b"", timeout_s=10)
        return await page(lister, offset)

    async def add_doomed(count):
        doomed.extend(f"reader{it}" for it in range(count))
        for name in doomed:
            await stream.add(name, "users")

    monkeypatch.setattr(ConsumerLister, "page", after_deletions)
    for count in (10, 100):
        await add_doomed(count)
        listed, _ = await ConsumerLister(stream.api).all()
        assert [it.name for it in listed if it.name.startswith("worker")] == names
        await add_doomed(count)
        passes = stream.watch.passes
        while stream.watch.passes == passes:
            await stream.look(times=1)
        assert {it.name for it in stream.watch.workers} >= {*names}


@pytest.mark.parametrize("has_config", [False, True], ids=["no answer", "offline"])
async def test_a_consumer_that_stops_answering_keeps_its_backlog_and_its_problem(
    stream, monkeypatch, has_config
):
    at_s = await stream.write("users")
    await stream.add("stuck", "users")
    await stream.add("idle", "movies")
    await stream.take("stuck", acknowledges=False)
    assert await stream.look(at_s=at_s + 7000) == {"stuck": "consumer_stuck"}
    page = ConsumerLister.page

    async def without_answers(lister, offset):
        real = await page(lister, offset)
        zeros = [it._replace(backlog=0, unacknowledged=0, is_offline=True) for it in real.consumers]
        return real._replace(consumers=zeros * has_config, silent=[*real.names])

    def rows():
        return [(it["state"], it["backlog"]) for it in stream.watch.worker_statuses()]

    with monkeypatch.context() as patch:
        patch.setattr(ConsumerLister, "page", without_answers)
        assert await stream.look(at_s=at_s + 7010) == {"stuck": "consumer_stuck"}
        assert rows() == [("unknown", 1), ("unknown", 0)]
        assert [it["name"] for it in stream.watch.statuses()] == ["stuck"]
    await stream.look(at_s=at_s + 7020)
    assert rows() == [("stuck", 1), ("caught up", 0)]


async def test_deleting_an_unacknowledged_event_is_reported_as_a_loss_for_its_consumer(stream):
    await stream.write("users")
    await stream.add("stuck", "users")
    await stream.take("stuck", acknowledges=False)
    assert await stream.look(times=3) == {}
    await stream.api.delete(1)
    assert await stream.look() == {"stuck": "consumer_lost_events"}


async def test_a_consumer_that_does_not_answer_keeps_no_pass_from_ending(stream, monkeypatch):
    """NATS lists the temporary consumers of a dead server as missing for minutes."""
    page = ConsumerLister.page

    async def with_silent(lister, offset):
        return (await page(lister, offset))._replace(silent=["temporary"])

    monkeypatch.setattr(ConsumerLister, "page", with_silent)
    await stream.add("mailer", "users")
    await stream.look()
    assert (stream.watch.passes, stream.watch.silent) == (2, ["temporary"])


async def test_a_temporary_consumer_of_mnc_itself_does_not_trigger_a_consumer_listing(
    stream, monkeypatch
):
    """The lag monitor doesn't list a stream's consumers if the only one is mnc's own.

    mnc creates temporary consumers to look up messages, and their lag is irrelevant. An operator
    may withhold the permission to list consumers, and each needless attempt would then put a
    permission violation in the server's log.
    """
    await stream.write("users")
    monkeypatch.delattr(ConsumerLister, "page")
    assert await MessageLookup(stream.api, prefers_consumers=True).first(f"{stream.api.stream}.>")
    assert await stream.look(times=1) == {}


async def test_a_consumer_that_never_acks_one_event_is_reported_as_stuck_despite_later_acks(
    stream, jetstream
):
    await jetstream.amend({"max_age": 0})
    await stream.add("stuck", "users")
    await stream.add("nightly", "users")
    at_s, *_ = [await stream.write("users") for _ in range(3)]
    await stream.take("nightly")
    await stream.take("stuck", acknowledges=False)
    assert await stream.look(at_s=at_s + 1) == {}
    await stream.take("stuck")
    assert await stream.look(at_s=at_s + 86_400) == {"stuck": "consumer_stuck"}
    rows = [(it["state"], it["collections"]) for it in stream.watch.worker_statuses()]
    assert rows == [("stuck", ["users"]), ("not running", ["users"])]
    assert (await stream.look(at_s=at_s + 5 * 86_400))["nightly"] == "consumer_stopped"


async def test_a_consumer_that_will_catch_up_before_its_events_expire_is_not_reported(stream):
    at_s, *_ = [await stream.write("users") for _ in range(5)]
    await stream.add("new", "users")
    await stream.look(at_s=at_s + 10_000)
    await stream.take("new")
    assert await stream.look(at_s=at_s + 10_010) == {}
    assert await stream.look(at_s=at_s + 10_100) == {"new": "consumer_behind"}


@pytest.mark.parametrize(("taken", "found"), [(1, {"busy": "consumer_lost_events"}), (3, {})])
async def test_a_purge_is_reported_as_a_loss_only_if_the_consumer_had_unread_events(
    stream, taken, found
):
    await stream.add("busy", "users")
    for _ in range(3):
        await stream.write("users")
    await stream.look()
    for _ in range(taken):
        await stream.take("busy")
    await stream.api.ask("STREAM.PURGE")
    assert await stream.look() == found
