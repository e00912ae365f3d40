"""`StreamFollower` reads to the stream's end, even if a pull's final status is early or missing.

nats-server 2.15.1 says "no messages" too early if a consumer's inactivity timer fires during a pull
request. A test can't choose that moment, so these tests shorten a request and add the status
themselves.
"""

from itertools import count

import pytest
import trio
from nats.aio.msg import Msg
from tests.support.jetstream import ask_jetstream, create_stream, publish_message
from tests.support.pulls import publish_exact_pull, recorded_pulls

from mnc.config import NatsSecurity
from mnc.model import StreamSeq
from mnc.nats.connection.session import NatsSession
from mnc.nats.read import consumer
from mnc.nats.read.pull import pull
from mnc.nats.read.tail import StreamFollower


@pytest.fixture
def url(start_own_nats):
    """Start a server whose stream has ten messages."""
    url = start_own_nats().url
    create_stream(url, "cs")
    _publish_ten(url)
    return url


def _publish_ten(url):
    for number in range(10):
        publish_message(url, f"cs.users.insert.{number}")


async def _follower(nursery, url, **options):
    """Return a follower that asks for four messages at a time."""
    session = NatsSession([url], name="test", security=NatsSecurity())
    await nursery.start(session.run)
    await session.wait_connected()
    return StreamFollower(
        session,
        stream="cs",
        subject_filters=["cs.>"],
        start=StreamSeq(1),
        max_messages=4,
        **options,
    )


def _interrupt(monkeypatch, delivered_by_request):
    """End some pull requests, counted from 0, with status 404 after so many messages."""
    numbers = count()

    async def interrupted_pull(session, stream, name, request):
        batch = delivered_by_request.get(next(numbers))
        if batch is None:
            return await pull(session, stream, name, request)
        answers = await pull(session, stream, name, request | {"batch": batch}) if batch else []
        return [*answers, Msg(None, headers={"Status": "404"})]

    monkeypatch.setattr(consumer, "pull", interrupted_pull)


async def _read_to_end(follower):
    with trio.fail_after(60):
        found = await follower.next_batch()
        while not follower.is_at_end:
            found += await follower.next_batch()
    return [it.stream_seq for it in found]


@pytest.mark.parametrize(
    "delivered_by_request",
    [{0: 0}, {0: 2}, {1: 0}, {2: 1}, {0: 2, 1: 0, 3: 0}],
    ids=["at the start", "within a batch", "between batches", "before the last", "repeatedly"],
)
async def test_a_follower_returns_every_message_although_nats_ends_a_request_early(
    nursery, url, monkeypatch, delivered_by_request
):
    _interrupt(monkeypatch, delivered_by_request)
    follower = await _follower(nursery, url, until_now=True)
    assert await _read_to_end(follower) == list(range(1, 11))


@pytest.mark.parametrize("delivered", [0, 2])
async def test_a_follower_catches_up_again_although_nats_ends_a_request_early(
    nursery, url, monkeypatch, delivered
):
    """`mnc verify` keeps its follower, to read the events that arrive during a comparison."""
    follower = await _follower(nursery, url, waits=False)
    await _read_to_end(follower)
    _publish_ten(url)
    _interrupt(monkeypatch, {0: delivered})
    assert await _read_to_end(follower) == list(range(11, 21))


async def test_a_follower_reaches_the_end_if_its_pending_messages_were_purged(nursery, url):
    """Here, "no messages" is true, although the last delivery has announced six more."""
    follower = await _follower(nursery, url, until_now=True)
    assert len(await follower.next_batch()) == 4
    ask_jetstream(url, "STREAM.PURGE.cs")
    assert await _read_to_end(follower) == []


@pytest.mark.parametrize("headers", [None, {"a": " é\r\na:2"}], ids=["bare", "untidy headers"])
async def test_a_follower_continues_after_a_pull_that_uses_up_its_bytes_exactly(
    nursery, start_own_nats, headers
):
    """NATS ends such a pull without a status."""
    url, max_bytes = start_own_nats().url, 256 * 1024
    create_stream(url, "cs")
    publish_exact_pull(url, max_bytes, consumer_name_length=8, headers=headers)
    with recorded_pulls(url) as pulls:
        follower = await _follower(nursery, url, until_now=True)
        assert await _read_to_end(follower) == [4, 5, 6]
    name, first = pulls[0]
    assert (len(name), first["batch"], first["max_bytes"]) == (8, 3, max_bytes)
