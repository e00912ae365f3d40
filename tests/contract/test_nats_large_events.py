"""Positions are read without fetching large events, which would stall or disconnect a link."""

from collections import Counter
from contextlib import ExitStack
from dataclasses import replace

import pytest
import trio
from tests.fakes.values import token
from tests.injection.faults import Cut, Throttle, Trap
from tests.injection.proxy import Proxy, nats_url, threaded
from tests.support.credentials import Operator
from tests.support.jetstream import change_stream, create_stream, publish_message
from tests.support.leaf_node import LeafNode, leaf_port
from tests.support.nats_cluster import NatsCluster
from tests.support.owned_stream import OwnedStream
from trio.to_thread import run_sync

from mnc.config import NatsSecurity
from mnc.encode.subject import StreamSubjects, SubjectTemplate
from mnc.errors import NatsError, PayloadTooLargeError
from mnc.model import EncodedEvent, StreamSeq
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read.lookup import MessageLookup, omitted_bytes
from mnc.nats.read.tail import StreamFollower
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position
from mnc.support.json_text import to_json

pytestmark = pytest.mark.slow

_LARGE_BYTES = 900_000
_WITHOUT_CONSUMERS = """
no_auth_user: mnc
authorization { users: [
  {user: mnc, password: mnc, permissions: {publish: {deny: "$JS.hub.API.CONSUMER.>"}}}
] }
"""


@pytest.fixture
async def start_session(nursery):
    async def start(url, domain=None):
        session = NatsSession([url], name="test", security=NatsSecurity(nats_js_domain=domain))
        await nursery.start(session.run)
        with trio.fail_after(30):
            await session.wait_connected()
        return session

    return start


@pytest.fixture
async def start_stream(start_session):
    """Provide a function that connects to the stream as a newly started instance does."""

    async def start(url, domain=None, *, ack_timeout_s=10):
        template = SubjectTemplate("{stream}.{collection}.{operation}.{id}", home="shop")
        subjects = StreamSubjects("cs", [template], lambda _: template)
        session = await start_session(url, domain)
        stream = OwnedStream(session, subjects=subjects, ack_timeout_s=ack_timeout_s)
        with trio.fail_after(60):
            while True:  # a leaf node needs a moment to learn the hub's subscriptions
                try:
                    await stream.ensure()
                except NatsError:
                    await trio.sleep(0.1)
                else:
                    return stream

    return start


def _batch(collection, number, *, fence=0, size_bytes=_LARGE_BYTES):
    resume_token = token(number)
    fields = {"_id": {"_data": resume_token.data}, "ns": {"db": "shop", "coll": collection}}
    payload = to_json({**fields, "text": "x" * size_bytes})
    subject = f"cs.{collection}.insert.1"
    event = EncodedEvent(resume_token, "insert", subject, resume_token.data, payload, 0.0)
    position = Position(token=resume_token)
    return Batch(
        events=[event],
        collection=collection,
        marker=Marker(position=position, database="shop"),
        expected_seq=StreamSeq(fence),
    )


async def _start_lane(stream, collection):
    """Read a position and renew the fence, as a lane does; return the position."""
    reached = await stream.read_position(collection)
    marker = Batch(
        collection=collection,
        marker=Marker(position=reached.position, database="shop"),
        expected_seq=reached.stream_seq,
    )
    await stream.publish(marker)
    return await stream.recheck_position(collection)


@pytest.mark.parametrize(("version", "fetched"), [(None, 0), ("2.11.11", 2)])
async def test_a_restart_reads_positions_without_downloading_each_collections_large_event(
    nursery, start_own_nats, start_stream, version, fetched
):
    """The last event of each of 20 collections is large, and fetching them all would be slow.

    With markers, no event is downloaded. On nats-server 2.11, where the position comes from the
    last event, at most two are downloaded in full.
    """
    server = start_own_nats(version=version)
    numbers = {f"tenant{number}": number for number in range(1, 21)}
    stream = await start_stream(server.url)
    for name, number in numbers.items():
        await stream.publish(_batch(name, number))

    async def check(stream, name):
        assert (await _start_lane(stream, name)).position.token == token(numbers[name])

    for _ in range(2):  # the second time, no marker ends a batch
        link = Proxy(server.port)
        await nursery.start(link.run)
        stream = await start_stream(nats_url(link.port))
        async with trio.open_nursery() as lanes:
            for name in numbers:
                lanes.start_soon(check, stream, name)
        assert link.statistics().bytes_to_client < 300_000 + fetched * _LARGE_BYTES * 4 / 3


async def test_an_event_is_found_after_a_restart_even_if_a_later_marker_has_an_older_position(
    nursery, start_own_nats, start_stream
):
    """Stored events count towards the position even if a later marker has an older position.

    After a failed batch, mnc rewrites the old marker before it checks which events were stored. If
    mnc crashes at that point, the next start must find the event, or it would be published twice.
    """
    server = start_own_nats()
    link = Proxy(server.port)
    await nursery.start(link.run)
    stream = await start_stream(nats_url(link.port), ack_timeout_s=1)
    first = _batch("users", 1)
    fence = await stream.publish(first)
    link.inject(Trap(pattern=b"HPUB cs_position.users"))
    with pytest.raises(NatsError):
        await stream.publish(_batch("users", 2, fence=fence))
    link.inject(Cut())
    other = await start_stream(server.url)
    with trio.fail_after(30):
        while (await other.read_position("users")).position.token != token(2):  # noqa: ASYNC110
            await trio.sleep(0.05)
    await other.publish(replace(first, events=(), expected_seq=fence))
    restarted = await start_stream(server.url)
    assert (await restarted.read_position("users")).position.token == token(2)


@pytest.mark.parametrize(
    ("config", "version"),
    [
        pytest.param(_WITHOUT_CONSUMERS, None, id="the least permissions"),
        pytest.param("", "2.11.11", id="an old hub, so no markers"),
    ],
)
async def test_restarting_after_large_events_does_not_disconnect_a_leaf_node_from_its_hub(
    start_own_nats, start_stream, config, version
):
    """On startup, mnc finds its position without fetching a large last event in one reply.

    That reply is in base64 and could exceed `max_payload`, which makes a NATS leaf node drop its
    connection to the hub.
    """

    def start(**options):
        return start_own_nats(**options, version=version if "jetstream" not in options else None)

    leaf = LeafNode(start, config=config)
    fence = 0
    for number in (1, 2, 3):
        stream = await start_stream(leaf.url, "hub")
        if fence:
            reached = await _start_lane(stream, "users")
            assert reached.position.token == token(number - 1)
            fence = reached.stream_seq
        fence = await stream.publish(_batch("users", number, fence=fence))
    assert leaf.disconnects == 0


@pytest.fixture
async def hub_cluster(start_own_nats, start_session):
    """Start a cluster with a replicated stream; return it, its leaf node and the API behind it."""

    def start(*, extra_config, version):
        more = 'jetstream { domain: hub }\nleafnodes { listen: "127.0.0.1:-1" }'
        return start_own_nats(extra_config=f"{extra_config}\n{more}", version=version)

    cluster = NatsCluster(start)
    create_stream(cluster.url, "cs", replicas=3)
    cluster.wait_replicated("cs")
    remote = f"nats-leaf://127.0.0.1:{leaf_port(cluster.server(cluster.leader('cs')))}"
    leaf = start_own_nats(
        jetstream=False, extra_config=f'leafnodes {{ remotes: [{{ url: "{remote}" }}] }}'
    )
    api = StreamApi(await start_session(leaf.url, "hub"), stream="cs", timeout_s=20)
    with trio.fail_after(30):
        while True:
            try:
                await api.info()
                break
            except NatsError:
                await trio.sleep(0.1)
    return cluster, leaf, api


async def test_a_lookup_through_a_leaf_node_finds_the_newest_message_of_a_replicated_stream(
    hub_cluster,
):
    """Behind a NATS leaf node, mnc reads a subject's last message with a temporary consumer.

    The result must be current although the consumer may run on any replica. Repeated lookups must
    also work if the stream allows only four consumers.
    """
    cluster, leaf, api = hub_cluster
    change_stream(cluster.url, "cs", max_consumers=4)
    lookup, payload = MessageLookup(api, is_exclusive=True), b"x" * _LARGE_BYTES
    for number in (1, 2, 3):
        publish_message(cluster.url, f"cs.users.insert.{number}", payload)
        last, nothing = await lookup.last(["cs.users.*.*", "cs.movies.*.*"])
        assert (last.stream_seq, omitted_bytes(last), nothing) == (number, _LARGE_BYTES, None)
    assert (await lookup.whole(await lookup.at(StreamSeq(2)))).payload == payload
    assert not leaf.has_logged("Leafnode connection closed")


async def test_a_headers_only_lookup_works_in_an_account_that_requires_three_replicas(
    start_own_nats, nursery, tmp_path
):
    """`mnc` reads the headers of a large message with a temporary consumer, to avoid its payload.

    A NATS account that allows only three replicas would reject a consumer with one replica.
    """
    operator, creds = Operator(), tmp_path / "user.creds"
    creds.write_text(operator.creds())
    config = operator.server_config({"R3": {"disk_storage": 2**30, "streams": 1, "consumer": 100}})
    url = NatsCluster(start_own_nats, extra_config=config, waits=False).server("n1").url
    session = NatsSession([url], name="test", security=NatsSecurity(nats_creds_file=str(creds)))
    await nursery.start(session.run)
    api = StreamApi(session, stream="cs")
    with trio.fail_after(60):
        while True:
            try:
                await api.ask(
                    "STREAM.CREATE", {"name": "cs", "subjects": ["cs.>"], "num_replicas": 3}
                )
                await api.store("cs.users.insert.1", bytes(_LARGE_BYTES))
                break
            except NatsError:  # the cluster is still electing its leaders
                await trio.sleep(0.2)
    await api.store("cs.movies.insert.1", b"")
    (last,) = await MessageLookup(api, prefers_consumers=True).last(["cs.users.*.*"])
    assert omitted_bytes(last) == _LARGE_BYTES


async def test_a_new_consumer_is_read_although_its_first_requests_are_dropped(
    hub_cluster, monkeypatch
):
    """`mnc` repeats a pull request that a newly created JetStream consumer doesn't answer.

    A NATS cluster silently drops such requests until the other servers know of the consumer. That
    race can't be provoked from outside, so the test drops each consumer's first two requests.
    """
    cluster, _, api = hub_cluster
    send_now, requests = api.session.send_now, Counter()

    def send_unless_early(messages):
        subject = messages[0].split()[1]
        requests[subject] += 1
        if b".MSG.NEXT." not in subject or requests[subject] > 2:
            send_now(messages)

    monkeypatch.setattr(api.session, "send_now", send_unless_early)
    publish_message(cluster.url, "cs.users.insert.1", b"{}")
    (last,) = await MessageLookup(api, is_exclusive=True).last(["cs.users.*.*"])
    assert last.stream_seq == 1
    follower = StreamFollower(api.session, stream="cs", subject_filters=["cs.>"], start=1)
    with trio.fail_after(30):
        while not (batch := await follower.next_batch()):
            pass  # the consumer's replica may not have the message yet
    assert [message.payload for message in batch] == [b"{}"]
    assert sum(b".MSG.NEXT." in subject for subject in requests) == 2


async def test_a_hubs_lower_max_payload_is_detected_through_a_leaf_node_and_named_in_the_error(
    start_own_nats, start_stream
):
    """An event that fits a NATS leaf node's `max_payload` but not its hub's disconnects the two.

    mnc then determines the hub's limit. It rejects further large events before sending them, and
    still publishes small ones.
    """
    leaf = LeafNode(start_own_nats, hub_max_payload=300_000)
    stream = await start_stream(leaf.url, "hub", ack_timeout_s=2)
    with pytest.raises(NatsError):
        await stream.publish(_batch("users", 1, size_bytes=400_000))
    for size_bytes in (400_000, 310_000, _LARGE_BYTES):
        with pytest.raises(PayloadTooLargeError, match="max_payload of the leaf node's hub"):
            await stream.publish(_batch("users", 1, size_bytes=size_bytes))
    await stream.publish(_batch("users", 1, size_bytes=250_000))
    assert leaf.disconnects == 2


@pytest.fixture
def linked_leaf(start_own_nats):
    """Provide a leaf node, and the proxy between it and its hub."""
    links = []
    with ExitStack() as stack:

        def through_proxy(port):
            links.append(stack.enter_context(threaded(port)))
            return links[0].port

        yield LeafNode(start_own_nats, link=through_proxy), links[0]


async def test_a_broken_or_slow_connection_to_the_hub_is_not_mistaken_for_a_payload_limit(
    linked_leaf, start_stream
):
    """Behind a NATS leaf node, a network fault can look as if an event were too large for the hub.

    With NATS_OVERSIZE=deadletter, that mistake would dead-letter an event that fits.
    """
    leaf, link = linked_leaf
    stream = await start_stream(leaf.url, "hub", ack_timeout_s=2)
    await run_sync(link.inject, Cut(after_bytes=100_000))
    batch = _batch("users", 1, size_bytes=400_000)
    with pytest.raises(NatsError):
        await stream.publish(batch)
    fence = await stream.publish(batch)

    # On a slow link, probes would take several times as long as the event.
    await run_sync(link.inject, Throttle(bytes_per_s=200_000))
    sent_bytes = (await run_sync(link.statistics)).bytes_to_server
    with pytest.raises(NatsError):
        await stream.publish(_batch("users", 2, fence=fence))
    assert (await run_sync(link.statistics)).bytes_to_server - sent_bytes < 2 * _LARGE_BYTES
    assert (await stream.read_position("users")).position.token == token(2)
