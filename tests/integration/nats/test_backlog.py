"""`StreamFollower` skips unrelated parts of a stream, yet returns every matching message."""

import json
import random
from contextlib import closing

import pytest
import trio
from tests.support.jetstream import ask_jetstream, create_stream, publish_message, read_messages
from tests.support.leaf_node import LeafNode
from tests.support.nats_reader import Connection
from tests.support.servers import OLD_SERVERS, login
from tests.support.soak import variants

from mnc.config import NatsSecurity
from mnc.model import StreamSeq
from mnc.nats.config.subject_patterns import covers
from mnc.nats.connection.session import NatsSession
from mnc.nats.read import stretches
from mnc.nats.read.tail import StreamFollower

_TIMEOUT_S = 60
_COLLECTIONS = ("busy", "bursts", "rare", "unlinked")


@pytest.fixture(autouse=True)
def small_scale(monkeypatch):
    """Let a stream of some thousand messages count as large."""
    monkeypatch.setattr(stretches, "SEARCH_BYTES", 20_000)
    monkeypatch.setattr(stretches, "_MIN_FOR_UNFILTERED", 300)


def _messages(rng, stream):
    """Yield the subjects and headers of linked events and dead letters, from sequence number 1."""
    last, stream_seq = dict.fromkeys(_COLLECTIONS, 0), 0
    for _ in range(300):
        (collection,) = rng.choices(_COLLECTIONS, (60, 1, 3, 10))
        count = rng.randint(200, 700) if collection == "bursts" else rng.randint(1, 8)
        for _ in range(count):
            stream_seq += 1
            if rng.random() < 0.003:
                yield f"{stream}_deadletter.{collection}", {}
                continue
            link = -1 if 0 < last[collection] == stream_seq - 1 else last[collection]
            if rng.random() < 0.002:  # as after `mnc forget`
                link = 0
            last[collection] = stream_seq
            operation = rng.choice(("insert", "update"))
            headers = {} if collection == "unlinked" else {"Mnc-Previous": link}
            yield f"{stream}.{collection}.{operation}.{rng.randrange(60)}", headers


def _fill(url, stream, rng):
    """Create a stream with expired events and erased documents, and return its messages."""
    create_stream(url, stream)
    with closing(Connection(url, _TIMEOUT_S)) as connection:
        messages = list(_messages(rng, stream))
        for subject, headers in messages:
            connection.publish(subject, rng.randbytes(20), headers)
        for _ in messages:
            connection.receive()
    for purged in ({"seq": rng.randint(2, 300)}, {"filter": f"{stream}.*.*.7"}):
        ask_jetstream(url, f"STREAM.PURGE.{stream}", purged)
    return read_messages(url, stream)


async def _connected(nursery, url, *, domain=None):
    session = NatsSession([url], name="test", security=NatsSecurity(nats_js_domain=domain))
    await nursery.start(session.run)
    await session.wait_connected()
    return session


async def _read(follower):
    found = []
    with trio.fail_after(_TIMEOUT_S):
        while not follower.is_at_end:
            found += await follower.next_batch()
    return [(it.stream_seq, it.subject, it.headers, it.payload) for it in found]


def _selected(stored, filters, start=1):
    return [
        (it.stream_seq, it.subject, it.headers, it.payload)
        for it in stored
        if it.stream_seq >= start and any(covers(each, it.subject) for each in filters)
    ]


@pytest.mark.parametrize(
    ("seed", "version"),
    [(0, None), (3, OLD_SERVERS[0]), *variants((1, None), (2, None), (4, OLD_SERVERS[1]))],
)
async def test_a_stream_follower_returns_every_message_that_matches_its_filters(
    nursery, start_own_nats, seed, version
):
    """`StreamFollower`, which reads the stream for `mnc tail`, skips only irrelevant messages.

    To avoid a full scan, it uses each event's `Mnc-Previous` header, which points to the
    collection's previous event. In this random stream, some headers are missing or point to removed
    messages.
    """
    rng, url = random.Random(seed), start_own_nats(version=version).url
    stored = _fill(url, "cs", rng)
    session = await _connected(nursery, url)
    documents = ["cs.*.*.5", "cs.rare.*.9", "cs.bursts.*.11"]
    cases = [
        *([f"cs.{name}.*.*"] for name in _COLLECTIONS),
        *([it] for it in documents),
        ["cs.rare.*.*", "cs_deadletter.rare"],
        ["cs.busy.*.*", "cs.bursts.*.*", "cs_deadletter.*"],
        ["cs.*.insert.*"],
        ["cs.>"],
    ]
    for filters in cases:
        for start in (1, rng.choice(stored).stream_seq):
            follower = StreamFollower(
                session,
                stream="cs",
                subject_filters=filters,
                start=StreamSeq(start),
                until_now=rng.random() < 0.5,
                waits=False,
                document_filters=documents,
            )
            assert await _read(follower) == _selected(stored, filters, start), (filters, start)


async def test_a_stream_follower_reads_the_backlog_and_new_messages_despite_cancellations(
    nursery, start_own_nats
):
    """`StreamFollower`, which reads the stream for `mnc tail`, resumes after a cancelled read.

    The test cancels three reads and publishes a new event after each. Every matching message, old
    or new, must be returned once and in order.
    """
    rng, url, filters = random.Random(0), start_own_nats().url, ["cs.rare.*.*", "cs_deadletter.*"]
    _fill(url, "cs", rng)
    session = await _connected(nursery, url)
    follower = StreamFollower(
        session, stream="cs", subject_filters=filters, start=StreamSeq(1), waits=False
    )
    found = []
    for _ in range(3):
        found += [it[1::-1] for it in await follower.next_batch()]
        with trio.CancelScope() as scope:
            scope.cancel()
            await follower.next_batch()
        await session.request("cs.rare.insert.1", b"", timeout_s=_TIMEOUT_S)
    found += [it[:2] for it in await _read(follower)]
    assert found == [it[:2] for it in _selected(read_messages(url, "cs"), filters)]


async def test_reading_a_large_stream_works_without_the_permission_to_get_single_messages(
    nursery, start_own_nats
):
    """`mnc tail` needs no permission for `STREAM.MSG.GET`."""
    config = """
        no_auth_user: operator
        authorization { users: [
          {user: operator, password: operator}
          {user: mnc, password: mnc, permissions: {publish: {deny: ["$JS.API.STREAM.MSG.GET.>"]}}}
        ] }
    """
    url, filters = start_own_nats(extra_config=config).url, ["cs.rare.*.*"]
    stored = _fill(url, "cs", random.Random(0))
    session = await _connected(nursery, login(url, "mnc"))
    follower = StreamFollower(
        session, stream="cs", subject_filters=filters, start=StreamSeq(1), until_now=True
    )
    assert await _read(follower) == _selected(stored, filters)


async def test_reading_a_large_message_does_not_disconnect_a_leaf_node(nursery, start_own_nats):
    """`StreamFollower`, the reader behind `mnc tail`, reads a 900 kB message through a leaf node.

    The follower must not fetch the message with `STREAM.MSG.GET`. That reply is in base64 and would
    exceed `max_payload`, which disconnects the leaf node from its hub.
    """
    leaf, filters = LeafNode(start_own_nats), ["cs.rare.*.*"]
    _fill(leaf.hub.url, "cs", random.Random(0))
    publish_message(leaf.hub.url, "cs.rare.insert.1", bytes(900_000))
    session = await _connected(nursery, leaf.url, domain="hub")
    follower = StreamFollower(
        session, stream="cs", subject_filters=filters, start=StreamSeq(1), until_now=True
    )
    assert await _read(follower) == _selected(read_messages(leaf.hub.url, "cs"), filters)
    assert leaf.disconnects == 0


@pytest.mark.parametrize(("updates", "has_links"), [(5, True), (5, False), (300, True)])
async def test_reading_the_history_of_one_document_transfers_few_unrelated_events(
    nursery, start_own_nats, monkeypatch, updates, has_links
):
    """A busy collection can have gigabytes between two updates of a document."""
    monkeypatch.setattr(stretches, "SEARCH_BYTES", 1_000_000)
    url, count, size_bytes = start_own_nats().url, 6000, 1000
    create_stream(url, "cs")
    own = sorted(random.Random(0).sample(range(1, count), updates))
    with closing(Connection(url, _TIMEOUT_S)) as connection:
        for seq in range(1, count + 1):
            headers = {"Mnc-Previous": seq - 1} if has_links else {}
            connection.publish(
                f"cs.users.update.{0 if seq in own else seq}", bytes(size_bytes), headers
            )
        for _ in range(count):
            connection.receive()
    session, filters = await _connected(nursery, url), ["cs.users.*.0"]
    follower = StreamFollower(
        session,
        stream="cs",
        subject_filters=filters,
        start=1,
        until_now=True,
        document_filters=filters,
    )
    assert [it[0] for it in await _read(follower)] == own
    answer = await session.request("$SYS.REQ.ACCOUNT.PING.CONNZ", b"", timeout_s=_TIMEOUT_S)
    (sent_bytes,) = (
        it["out_bytes"]
        for it in json.loads(answer.data)["data"]["connections"]
        if it.get("name") == "test"
    )
    assert updates < sent_bytes / size_bytes < 100 + 4 * updates
