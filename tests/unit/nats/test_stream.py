"""How JetStream's replies are interpreted by health checks, publishers and stream readers."""

import json
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest
import trio
from nats.aio.client import Client
from nats.aio.msg import Msg
from tests.fakes.stream_info import reply_with

from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsError, NatsUnavailableError, OutcomeUnknownError, StreamFullError
from mnc.model import StreamSeq
from mnc.nats.connection.client import PatchedClient
from mnc.nats.connection.failures import WRONG_STREAM
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.connection.subscriptions import SizedMsg
from mnc.nats.read.tail import StreamFollower
from mnc.nats.stream import JetStream
from mnc.support.json_text import to_json


class _Session:
    """A session that gets the same answer to each request."""

    def __init__(self, answer):
        self._answer = answer
        self.denials = SimpleNamespace(event_subjects={})

    async def request(self, *_, **__):
        return Msg(PatchedClient(), data=to_json(self._answer))


def _stream(answer):
    return JetStream(_Session(answer), subjects=StreamSubjects("cs"), ack_timeout_s=1)


async def test_the_health_check_fails_for_a_stream_without_a_leader():
    """The server still replies to requests, but the stream can't store messages."""
    with pytest.raises(NatsUnavailableError, match="no leader"):
        await _stream(reply_with(cluster={"replicas": []})).check()


async def test_the_health_check_passes_for_a_stream_that_has_a_leader_or_does_not_exist_yet():
    """A standalone server reports no leader and also passes. A missing stream will be created."""
    answers = (
        reply_with(cluster={"leader": "n1"}),
        reply_with(),
        {"error": {"code": 404, "err_code": 10059, "description": "stream not found"}},
    )
    for answer in answers:
        await _stream(answer).check()


class _Dropping:
    """A session whose stream silently drops published messages, but replies to other requests."""

    def __init__(self):
        self.cluster = {"name": "c", "leader": "n1"}
        self.last_seq = 7

    async def request(self, subject, payload, *, explain=None, **_):
        await trio.sleep(1)
        if explain is not None:
            raise await explain() or OutcomeUnknownError("no answer in time")
        answer = {"error": {"err_code": WRONG_STREAM}}
        if subject == "$JS.API.STREAM.INFO.cs":
            state, config = {"last_seq": self.last_seq}, {"num_replicas": 1}
            answer = reply_with(config, state, cluster=self.cluster)
        return Msg(Client(), subject=subject, data=json.dumps(answer).encode())


async def test_a_full_disk_is_diagnosed_only_after_repeated_timeouts_with_nothing_stored(
    autojump_clock,
):
    """A NATS server with a full disk may drop published messages but still answer other requests.

    mnc reports a full disk after two publish timeouts between which the stream stored nothing. One
    timeout isn't enough, because a restart or a move to another server can also cause it.
    """
    session = _Dropping()
    api = StreamApi(session, stream="cs", timeout_s=5)

    async def error():
        try:
            await api.store("cs_position.users", b"{}")
        except NatsError as error:
            return type(error)
        raise AssertionError

    assert [await error() for _ in range(3)] == [
        OutcomeUnknownError,
        StreamFullError,
        StreamFullError,
    ]
    session.last_seq += 1
    assert [await error() for _ in range(2)] == [OutcomeUnknownError, StreamFullError]
    session.cluster = {"name": "c", "leader": "n2", "raft_group": "S-R1F-x"}
    assert {await error() for _ in range(3)} == {OutcomeUnknownError}
    session.cluster = {"name": "c", "leader": "n2"}
    assert [await error() for _ in range(2)] == [OutcomeUnknownError, StreamFullError]


async def test_concurrent_publish_timeouts_are_not_diagnosed_as_a_full_disk(autojump_clock):
    """`mnc` takes consecutive publish timeouts as a sign that the NATS server's disk is full.

    Simultaneous timeouts don't count, because one brief fault can hit several collections at once.
    """
    api = StreamApi(_Dropping(), stream="cs", timeout_s=5)
    errors = []

    async def store(name):
        try:
            await api.store(f"cs_position.{name}", b"{}")
        except NatsError as error:
            errors.append(type(error))

    async with trio.open_nursery() as nursery:
        for name in ("users", "movies", "orders"):
            nursery.start_soon(store, name)
    assert errors == [OutcomeUnknownError] * 3


class _Refusing:
    """A session with a server that creates consumers, and ends each of their requests at once."""

    inbox_prefix = "_INBOX"

    def __init__(self, refusal):
        self._refusal = refusal
        self._receive = None
        self.consumers = 0

    async def request(self, subject, *_, **__):
        answer = reply_with(state={"last_seq": 10})
        if "CONSUMER.CREATE" in subject:
            self.consumers += 1
            answer["name"] = f"c{self.consumers}"
        return Msg(Client(), data=json.dumps(answer).encode())

    @asynccontextmanager
    async def subscription(self, _, receive):
        self._receive = receive
        yield

    def encode(self, *_, **__):
        return b""

    def delay_check(self):
        return None

    def send_now(self, _):
        headers = {"Status": "409", "Description": self._refusal}
        self._receive(SizedMsg(Client(), headers=headers))


@pytest.mark.parametrize("refusal", ["Exceeded MaxRequestExpires of 1ms", "Consumer Deleted", ""])
async def test_a_stream_reader_backs_off_from_creating_consumers_if_its_pulls_are_rejected(
    autojump_clock, refusal
):
    """`mnc` reads a stream with a temporary consumer, and creates a new one if a pull is rejected.

    An abandoned consumer lingers for 30 s, so fast retries could hit the stream's consumer limit.
    """
    session = _Refusing(refusal)
    follower = StreamFollower(session, stream="cs", subject_filters=["cs.>"], start=StreamSeq(1))
    begin = trio.current_time()
    while trio.current_time() < begin + 600:
        called_at = trio.current_time()
        assert await follower.next_batch() == []
        assert trio.current_time() - called_at < 2  # so that the caller can stop promptly
    assert 20 < session.consumers < 40


@pytest.mark.parametrize("options", [{"waits": False}, {"until_now": True}])
async def test_a_stream_reader_whose_consumers_keep_being_deleted_fails_on_every_call(
    autojump_clock, options
):
    """`mnc` reads a stream with a temporary consumer, and creates a new one if NATS deletes it.

    If that keeps happening, every read must raise an error. A CLI command that reads to the
    stream's end gives up only after several consecutive errors. If some reads returned an empty
    result instead, they would reset that count, and the command would retry forever.
    """
    follower = StreamFollower(
        _Refusing("Consumer Deleted"),
        stream="cs",
        subject_filters=["cs.>"],
        start=StreamSeq(1),
        **options,
    )
    begin = trio.current_time()
    while trio.current_time() < begin + 10:
        with suppress(NatsUnavailableError):
            await follower.next_batch()
    while trio.current_time() < begin + 120:
        with pytest.raises(NatsUnavailableError, match="consumers keep failing"):
            await follower.next_batch()
