"""Collections that share a batch on a real server succeed or fail independently."""

from collections import defaultdict
from dataclasses import replace
from functools import partial

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, numbered, reached_at
from tests.contract.fake_server import on_fake_server_too
from tests.contract.streams import JetStreamHarness
from tests.injection.faults import Delay
from tests.injection.proxy import nats_url, threaded
from tests.support.jetstream import read_messages
from tests.support.owned_stream import OwnedStream
from tests.support.publishers import publisher_of
from tests.support.servers import login, reload

from mnc.encode import links
from mnc.encode.subject import StreamSubjects
from mnc.errors import FenceLostError, NatsError, NatsRefusedError, StreamFullError
from mnc.nats.connection.session import NatsSession
from mnc.support.json_text import from_json

pytestmark = pytest.mark.usefixtures("deadline")

_NAMES = [f"c{number}" for number in range(40)]


class _Lanes:
    """A publisher for each collection, on one connection."""

    def __init__(self, harness):
        self.harness = harness
        self.publishers = {}

    async def start(self):
        port = self.harness.port
        await port.ensure()
        for name in _NAMES:
            await port.read_position(name)
            first = replace(mark_of(reached_at(0, 0)), collection=name, is_first=True)
            reached = reached_at(0, await port.publish(first))
            self.publishers[name] = publisher_of(port, collection=name, reached=reached)
        await self.publish(1)  # each renews its fence first, so these don't come together
        return self

    async def publish(self, *numbers, change=lambda event: event):
        """Let all publish these events at the same moment; return the errors by collection.

        Whichever lane runs first finds the stream idle, and is sent alone.
        """
        errors = {}

        async def publish(name):
            events = batch_of(self.harness, *numbers, collection=name).events
            try:
                await self.publishers[name].publish(list(map(change, events)))
            except NatsError as error:
                errors[name] = type(error)

        async with trio.open_nursery() as nursery:
            for name in _NAMES:
                nursery.start_soon(publish, name)
        return errors

    async def messages(self):
        return await trio.to_thread.run_sync(read_messages, self.harness.url, self.harness.name)

    async def events(self):
        found = defaultdict(list)
        for message in await self.messages():
            if ".insert." in message.subject:
                found[message.subject.split(".")[1]].append(message)
        return found

    async def shared(self, number):
        """Return the collections of each shared batch that has the events with this number."""
        batches = defaultdict(set)
        for name, events in (await self.events()).items():
            for event in events:
                if event.subject.endswith(f".{number}") and "Nats-Batch-Id" in event.headers:
                    batches[event.headers["Nats-Batch-Id"]].add(name)
        return [names for names in batches.values() if len(names) > 1]

    async def assert_stored(self, last, *, without=()):
        """Each collection has its events once and in order, and each links to the one before."""
        events = await self.events()
        for name in set(_NAMES) - set(without):
            numbers = [int(it.subject.rpartition(".")[2]) for it in events[name]]
            assert numbers == list(range(1, last + 1)), name
            linked = [
                links.resolve(int(it.headers[links.HEADER]), it.stream_seq) for it in events[name]
            ]
            assert linked == [0, *(it.stream_seq for it in events[name][:-1])], name


@pytest.fixture(params=["jetstream", "in_memory"])
def stream_harness(request, nats_server):
    """Provide in turn a stream on disk, which may get chains, and one with only atomic batches."""
    return request.getfixturevalue(request.param)


@pytest.fixture
async def lanes(stream_harness):
    return await _Lanes(stream_harness).start()


@on_fake_server_too
async def test_each_collection_in_a_shared_batch_keeps_its_own_marker_fence_and_event_links(
    lanes, connect
):
    """For throughput, mnc can combine several collections' events in one shared atomic batch.

    Each collection still gets its own marker, which serves as its next fence and points to its own
    last event.
    """
    assert await lanes.publish(2, 3) == {}
    assert await lanes.publish(4) == {}
    shared = max(await lanes.shared(4), key=len)
    assert len(shared) >= len(_NAMES) // 2
    await lanes.assert_stored(4)
    events, markers = await lanes.events(), {it.subject: it for it in await lanes.messages()}
    restarted = await connect(lanes.harness.url, lanes.harness.name)
    for name, publisher in lanes.publishers.items():
        marker = markers[f"{lanes.harness.name}_position.{name}"]
        assert publisher.reached.stream_seq == marker.stream_seq
        assert numbered(await restarted.read_position(name)) == (4, marker.stream_seq)
        last_seq = links.resolve(from_json(marker.payload)["previous"], marker.stream_seq)
        assert last_seq == events[name][-1].stream_seq
        if name in shared:  # nats-server 2.12 would confuse these headers, and reject the batch
            for message in (events[name][-1], marker):
                assert "Nats-Expected-Last-Subject-Sequence-Subject" not in message.headers


@on_fake_server_too
async def test_a_stale_fence_in_a_shared_batch_stops_only_its_own_collection(lanes, connect):
    """For throughput, mnc can combine several collections' events in one shared atomic batch.

    If another instance has taken over one of the collections, only that collection fails, and the
    events of the others are stored.
    """
    rival = await connect(lanes.harness.url, lanes.harness.name)
    await rival.ensure()
    fence = lanes.publishers["c7"].reached.stream_seq
    await rival.publish(batch_of(lanes.harness, 9, collection="c7", fence=fence))
    assert await lanes.publish(2, 3) == {"c7": FenceLostError}
    assert await lanes.publish(4) == {"c7": FenceLostError}
    assert await lanes.shared(4)
    await lanes.assert_stored(4, without=["c7"])
    assert [it.subject[-1] for it in (await lanes.events())["c7"]] == ["1", "9"]


@on_fake_server_too
async def test_a_collection_at_the_per_subject_limit_does_not_stop_others_in_a_shared_batch(
    in_memory,
):
    """For throughput, mnc can combine several collections' events in one shared atomic batch.

    If one collection reaches the stream's `max_msgs_per_subject`, the events of the others are
    still stored.
    """
    lanes = await _Lanes(in_memory).start()
    await in_memory.amend({"max_msgs_per_subject": 2, "discard_new_per_subject": True})
    await in_memory.port.estimator.read(max_age_s=0)
    full = f"{in_memory.name}.c7.insert.1"

    def change(event):
        return event.replace(subject=full) if ".c7." in event.subject else event

    assert await lanes.publish(2, change=change) == {}
    for number in (3, 4, 5):
        assert await lanes.publish(number, change=change) == {"c7": StreamFullError}
    assert await lanes.shared(5)
    await lanes.assert_stored(5, without=["c7"])


def _users(*denied):
    subjects = ", ".join(f'"{subject}"' for subject in ("nothing", *denied))
    return f"""
    accounts: {{A: {{jetstream: enabled, users: [
      {{user: operator, password: operator}}
      {{user: mnc, password: mnc, permissions: {{publish: {{deny: [{subjects}]}}}}}}
    ]}}}}
    no_auth_user: operator
    """


@pytest.fixture
def connect_patiently(nursery):
    """Connect with a timeout so long that a test fails rather than waits for it."""

    async def connect(url, *, server_url, name="cs"):
        session = NatsSession([url], name="contract")
        await nursery.start(session.run)
        port = OwnedStream(session, subjects=StreamSubjects(name), ack_timeout_s=600)
        return JetStreamHarness(port, url=server_url, name=name)

    return connect


@pytest.mark.parametrize("denied", ["cs.c7.>", "cs_position.c7"])
async def test_a_collection_without_publish_permission_does_not_stop_others_in_a_shared_batch(
    start_own_nats, connect_patiently, denied
):
    """For throughput, mnc can combine several collections' events in one shared atomic batch.

    If NATS denies one collection's event or marker subject, the events of the others are still
    stored.
    """
    server = start_own_nats(extra_config=_users())
    harness = await connect_patiently(login(server.url, "mnc"), server_url=server.url)
    await harness.port.ensure()
    await harness.amend({"max_age": 3600 * 10**9})  # so every batch is atomic
    lanes = await _Lanes(harness).start()
    await trio.to_thread.run_sync(reload, server, _users(denied))
    for number in (2, 3):
        assert await lanes.publish(number) == {"c7": NatsRefusedError}
    assert len(max(await lanes.shared(3), key=len)) >= len(_NAMES) // 2
    await lanes.assert_stored(3, without=["c7"])


async def test_shared_batches_stay_within_the_servers_batch_limits(
    start_own_nats, connect_patiently
):
    """For throughput, mnc can combine several collections' events in one shared atomic batch.

    All events are stored although the server allows only 30 messages per batch, and one batch at a
    time.
    """
    limits = "jetstream {limits {batch {max_msgs: 30, max_inflight_per_stream: 1}}}"
    server = start_own_nats(extra_config=limits)
    lanes = await _Lanes(await connect_patiently(server.url, server_url=server.url)).start()
    for number in range(2, 7):
        assert await lanes.publish(number) == {}
    assert await lanes.shared(6)
    await lanes.assert_stored(6)


async def test_a_batch_size_limit_that_one_collection_discovers_applies_to_all_collections(
    start_own_nats, connect_patiently
):
    """When NATS rejects a batch for having too many messages, mnc shrinks all later batches."""
    server = start_own_nats(extra_config="jetstream {limits {batch {max_msgs: 30}}}")
    harness = await connect_patiently(server.url, server_url=server.url)
    await harness.port.ensure()
    await harness.amend({"max_age": 3600 * 10**9})  # so every batch is atomic
    await harness.port.ensure()
    await publisher_of(harness.port).publish(batch_of(harness, *range(1, 100)).events)
    assert harness.port.max_batch_events == 24
    await harness.port.publish(batch_of(harness, *range(1, 25), collection="movies"))


@pytest.fixture
def link(nats_server):
    with threaded(nats_server.port, buffer_bytes=2**21) as proxy:
        proxy.inject(Delay(delay_s=0.15, directions=("to_client",)))
        yield proxy


async def test_batches_grow_beyond_the_atomic_batch_limit_on_a_high_latency_connection(
    jetstream, link, connect_patiently
):
    """On a slow connection, mnc sends more events per round trip than an atomic batch can hold.

    The events go out as ordinary messages. If the stream fills up midway, the rest is stored later,
    exactly once.
    """
    harness = await connect_patiently(
        nats_url(link.port), server_url=jetstream.url, name=jetstream.name
    )
    port = harness.port
    await port.ensure()
    publisher = publisher_of(port)
    events = batch_of(harness, *range(1, 20_001)).events
    publish = partial(_publish_next, publisher, events)
    while port.max_batch_events < 2000:
        await publish(999)
    await harness.limit(_count_published(publisher) + 1500)
    with pytest.raises(StreamFullError):
        await publish(2000)
    assert publisher.reached.position.token > events[1500].token
    await harness.limit(-1)
    await publish(2000)
    stored = [it.subject for it in await harness.stored() if it.message_id]
    assert stored == [it.subject for it in events[: _count_published(publisher)]]


def _count_published(publisher):
    return publisher.reached.position.token.cluster_time.increment


async def _publish_next(publisher, events, count):
    rest = events[_count_published(publisher) :]
    assert len(rest) >= count, "the batches have not grown"
    await publisher.publish(rest[:count])
