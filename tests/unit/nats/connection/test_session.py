"""A session's requests end in a reply or an error, and have the same wire format as nats-py's."""

import asyncio
import itertools
import re
from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.aio.transport import TcpTransport
from tests.contract.senders import marked_sender, with_state
from tests.fakes.values import checkpoint, events
from tests.fakes.virtual_time import virtual_time
from trio.testing import wait_all_tasks_blocked
from trio_util import run_and_cancelling

from mnc.encode.headers import encode_headers
from mnc.encode.subject import StreamSubjects
from mnc.errors import (
    NatsUnavailableError,
    OutcomeUnknownError,
    PayloadTooLargeError,
    StreamFullError,
)
from mnc.model import StreamSeq
from mnc.nats.connection.client import PatchedClient
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.connection.subscriptions import PendingRequests
from mnc.nats.connection.wire_format import (
    encode_events,
    encode_request,
    event_headers,
)
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.writers import Batch
from mnc.nats.writers.unmarked import ChainedSender
from mnc.position.model import Marker

MAX_PAYLOAD_BYTES = 1000


class _Client(PatchedClient):
    def __init__(self):
        super().__init__()
        self._max_payload = MAX_PAYLOAD_BYTES
        self.sent = []

    def send(self, messages):
        self.sent += re.split(rb"(?<=\r\n)(?=H?PUB )", b"".join(messages))


class ConnectedSession(NatsSession):
    """A session without a server, which records outgoing messages in `client.sent`."""

    def __init__(self):
        super().__init__(["nats://127.0.0.1:4222"], name="test")
        self.client = self._keeper._client = _Client()
        self._keeper.connected.value = True


class _Session(ConnectedSession):
    """A session that the test answers."""

    def answer(self, *, status=None):
        inbox = self.client.sent[-1].split()[2].decode()
        headers = None if status is None else {"Status": status}
        answer = Msg(self.client, subject=inbox, headers=headers)
        self._pending.receive(answer)
        return answer

    def lose(self):
        self._pending.fail()


async def _while_a_request_waits(session, act):
    """Call `act` while a request waits, and return the answer."""

    async def act_later():
        await wait_all_tasks_blocked()
        act()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(act_later)
        try:
            return await session.request("a", b"", timeout_s=60)
        except (OutcomeUnknownError, NatsUnavailableError) as error:
            failure = error
    raise failure


async def test_each_request_receives_its_own_reply():
    """A late duplicate reply to an earlier request is ignored."""
    session = _Session()
    early = []
    with trio.move_on_after(0):
        await session.request("given up", b"", timeout_s=60)
    assert session.client.sent == []
    answer = await _while_a_request_waits(session, lambda: early.append(session.answer()))
    assert [answer] == early
    session.answer()  # once more, and too late
    answer = await _while_a_request_waits(session, lambda: early.append(session.answer()))
    assert answer is early[1]


async def test_a_pending_request_fails_when_the_connection_is_lost():
    """The request raises OutcomeUnknownError without waiting for its timeout."""
    session = _Session()
    with pytest.raises(OutcomeUnknownError):
        await _while_a_request_waits(session, session.lose)


@pytest.mark.parametrize("comes_meanwhile", [False, True])
async def test_an_overdue_request_fails_early_with_the_diagnosed_cause(
    autojump_clock, nursery, comes_meanwhile
):
    """When a reply is 2 s late, the session looks for the cause, such as a full disk.

    If the reply arrives during that diagnosis, the request succeeds after all.
    """
    session = _Session()
    nursery.start_soon(session._pending.run_timer)

    async def explain():
        if comes_meanwhile:
            session.answer()
        return StreamFullError("the disk is full")

    if comes_meanwhile:
        assert isinstance(await session.request("a", b"", timeout_s=5, explain=explain), Msg)
    else:
        with pytest.raises(StreamFullError):
            await session.request("a", b"", timeout_s=5, explain=explain)
    assert trio.current_time() == pytest.approx(2, abs=0.1)


async def test_a_request_without_responders_raises_a_retryable_error():
    """No subscriber received the request, so sending it again is safe."""
    session = _Session()
    with pytest.raises(NatsUnavailableError):
        await _while_a_request_waits(session, lambda: session.answer(status="503"))


async def test_a_request_larger_than_max_payload_is_not_sent():
    """The server would close the connection if it received the oversized message."""
    session = _Session()
    with pytest.raises(PayloadTooLargeError):
        await session.request("a", b"x" * (MAX_PAYLOAD_BYTES + 1), timeout_s=60)
    assert session.client.sent == []


EVENTS = events(1, 999)


class _Steps(trio.abc.Instrument):
    def __init__(self, sent):
        self._messages = sent
        self.sent = [0]

    def after_task_step(self, _):
        self.sent.append(len(self._messages))


_BATCH = Batch(
    events=EVENTS,
    collection="users",
    marker=Marker(position=checkpoint(999, stream_seq=0).position),
    expected_seq=StreamSeq(0),
    headers={"traceparent": "00-1-2-01"},
)


async def _send_atomic(api):
    sender = marked_sender(api, chains=True)
    await sender.publish_shared([with_state(sender, _BATCH)])


async def _send_chain(api, *, count):
    sender = marked_sender(api, chains=True)
    await sender._send_chain(*with_state(sender, replace(_BATCH, events=EVENTS[:count])))


async def _send_chained(api):
    await ChainedSender(MessageLookup(api), StreamSubjects("cs"))._send(
        _BATCH, stream_seq=StreamSeq(0)
    )


@pytest.mark.parametrize("send", [_send_atomic, _send_chained])
async def test_sending_a_large_batch_yields_to_other_tasks(send):
    """Between two yields, at most 512 messages are sent, plus the batch's final message."""
    sent = await _sent_by_step(send)
    assert sent[-1] == len(EVENTS) + (send is _send_atomic)  # with the marker
    assert max(after - before for before, after in itertools.pairwise(sent)) <= 513


async def test_a_non_atomic_batch_yields_while_encoding_but_is_sent_in_one_step():
    """A batch of ordinary messages is sent without letting another task publish in between.

    JetStream stores each of these messages only if it directly follows the previous one
    (`Nats-Expected-Last-Msg-Id`), so another collection's message would break off the batch.
    Encoding happens beforehand, and does yield after 512 messages, so that a large batch doesn't
    stall other tasks.
    """
    short, long = [await _sent_by_step(partial(_send_chain, count=count)) for count in (512, 999)]
    assert set(short) == {0, 513}
    assert set(long) == {0, 1000}
    assert long.count(0) == short.count(0) + 1


async def test_the_batch_size_limit_grows_on_a_fast_link_and_shrinks_on_a_slow_one(autojump_clock):
    """The limit becomes 4 MiB if NATS stores 1 MB in 10 ms, and 1 MiB if that takes a second."""

    async def store(*_, **__):
        await trio.sleep(takes_s)
        return {"seq": 1, "count": 2}  # a batch over the limit is atomic, and doesn't raise it

    api = SimpleNamespace(stream="cs", store=store, session=SimpleNamespace(send=store))
    sender = marked_sender(api, chains=True)
    for size, takes_s, limit_mb in [(2**21, 0, 1), (10**6, 0.01, 4), (10**5, 1, 4), (10**6, 1, 1)]:
        batch = replace(_BATCH, events=[EVENTS[0].replace(payload=bytes(size))])
        await sender.publish(*with_state(sender, batch))
        assert sender.max_batch_bytes == limit_mb * 2**20, takes_s


async def _sent_by_step(send):
    session = ConnectedSession()
    steps = _Steps(session.client.sent)
    trio.lowlevel.add_instrument(steps)
    async with run_and_cancelling(send, StreamApi(session, stream="cs", timeout_s=60)):
        await wait_all_tasks_blocked()
    trio.lowlevel.remove_instrument(steps)
    return steps.sent


def test_large_messages_are_encoded_in_small_groups():
    """A batch is converted to the NATS wire format a few messages at a time, to bound memory use.

    The conversion copies the data, so a group is limited to half a megabyte or a single message.
    """
    for size, counts in {600: [512, 488], 100_000: [5, 5, 2], 1_000_000: [1, 1]}.items():
        events = [EVENTS[0].replace(payload=b"x" * size)] * sum(counts)
        groups = encode_events(events, [""] * len(events))
        assert [b"".join(group).count(b"HPUB ") for group in groups] == counts


def test_an_event_has_the_same_wire_format_as_in_nats_py():
    """The bytes match for empty payloads, extra headers, line breaks and non-ASCII text."""
    extra = {"Nats-Batch-Id": "abc", "Nats-Batch-Sequence": "12"}
    plain, empty = EVENTS[0], EVENTS[0].replace(payload=b"")
    dead = plain.replace(headers="Mnc-Error: too large: 3 MB\r\nMnc-Subject: cs.a.b.1\r\n")
    binary = plain.replace(payload="größer\r\n".encode())
    non_ascii = plain.replace(subject="änderungen.a.b.1", headers="Mnc-Subject: 変更.a.b.1\r\n")
    for event in (plain, empty, dead, binary, non_ascii):
        expected = asyncio.run(
            _as_nats_py(event.subject, event.payload, event_headers(event, extra))
        )
        (pieces,) = encode_events([event], [encode_headers(extra.items())])
        assert b"".join(pieces) == expected


def test_a_request_has_the_same_wire_format_as_in_nats_py():
    """The bytes match for requests both with and without headers."""
    for headers in ({"Nats-Rollup": "sub", "Nats-TTL": "never"}, None):
        expected = asyncio.run(_as_nats_py("cs_position.a", b"{}", headers, reply="_INBOX.1"))
        assert encode_request("cs_position.a", b"{}", headers, inbox="_INBOX.1") == expected


async def _as_nats_py(subject, payload, headers, *, reply=""):
    """Return nats-py's bytes. Without a reply subject it writes a second space, which is cut."""
    client = Client()
    client._status = Client.CONNECTED
    client._max_payload = len(payload)
    await client.publish(subject, payload, reply=reply, headers=headers)
    (sent,) = client._pending
    return sent.replace(f"{subject}  ".encode(), f"{subject} ".encode(), 1)


class _Connection(TcpTransport):
    def __init__(self):
        super().__init__()  # type: ignore[no-untyped-call] # nats-py's has no types
        self.taken = b""

    def write(self, payload):
        self.taken += payload


def test_messages_are_sent_after_commands_that_are_already_buffered():
    """`mnc` writes messages directly to the NATS connection, but flushes nats-py's buffer first.

    Otherwise a request could overtake the buffered SUB command that subscribes to its reply.
    """
    client, connection = PatchedClient(), _Connection()
    client._status = Client.CONNECTED
    client._transport = connection
    client._pending = [b"SUB "]
    client.send([b"HPUB a ", b"HPUB b "])
    client.send([b"HPUB c "])
    assert connection.taken == b"SUB HPUB a HPUB b HPUB c "


@pytest.mark.parametrize("status", [Client.RECONNECTING, Client.CLOSED])
def test_nothing_is_sent_without_a_connection(status):
    """Sending fails immediately, so that no message is buffered and sent after a reconnect."""
    client, connection = PatchedClient(), _Connection()
    client._status = status
    client._transport = connection
    with pytest.raises(NatsUnavailableError):
        client.send([b"HPUB"])
    assert connection.taken == b""


async def _answer(pending, inboxes, *, every_s):
    for inbox in inboxes:
        await trio.sleep(every_s)
        pending.receive(Msg(None, subject=inbox))


@virtual_time
async def test_the_timeout_for_a_group_of_requests_restarts_with_each_reply():
    """On a slow link, a single shared timeout would expire and cause all requests to be retried."""
    pending = PendingRequests("_INBOX")
    inboxes = [pending.new_inbox() for _ in range(20)]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: _answer(pending, inboxes, every_s=4))
        answers = await pending.wait_all(inboxes, timeout_s=5)
    assert [answer.subject for answer in answers] == inboxes


@virtual_time
async def test_a_group_of_requests_times_out_if_one_reply_is_missing():
    """The wait ends one timeout after the last reply, however many replies arrived before."""
    pending = PendingRequests("_INBOX")
    inboxes = [pending.new_inbox() for _ in range(20)]
    began_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lambda: _answer(pending, inboxes[:-1], every_s=0.1))
        with pytest.raises(trio.TooSlowError):
            await pending.wait_all(inboxes, timeout_s=5)
    assert trio.current_time() - began_at == pytest.approx(19 * 0.1 + 5)


async def test_an_unanswered_request_times_out_with_an_unknown_outcome(autojump_clock, nursery):
    """The server may have processed the request even though no reply arrived."""
    session = _Session()
    nursery.start_soon(session._pending.run_timer)
    with pytest.raises(OutcomeUnknownError):
        await session.request("a", b"", timeout_s=60)
    assert trio.current_time() == pytest.approx(60, abs=1)


@virtual_time
async def test_concurrent_requests_each_time_out_at_their_own_deadline():
    """The requests share one timer, which must keep working after one of them gets its reply."""
    pending, waited_s = PendingRequests("_INBOX"), {}

    async def wait(timeout_s):
        began_at = trio.current_time()
        with suppress(trio.TooSlowError):
            await pending.wait(f"inbox{timeout_s}", timeout_s=timeout_s)
        waited_s[timeout_s] = trio.current_time() - began_at

    async with run_and_cancelling(pending.run_timer), trio.open_nursery() as nursery:
        for timeout_s in (6, 60, 1, 0, 9):
            nursery.start_soon(wait, timeout_s)
            await trio.sleep(1)
        pending.receive(Msg(None, subject="inbox6"))
    assert waited_s == pytest.approx({6: 5, 60: 60, 1: 1, 0: 0, 9: 9})
