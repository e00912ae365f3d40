"""The real `NatsSession` on a `FakeNatsServer`, in virtual time.

Only nats-py and the socket are replaced. Requests, inboxes and timeouts are the session's own.

A test may give each write to the socket a fault. A batch is one write, whose last message is the
marker. Lost acknowledgements, lost batches and late batches are all `Unanswered`, and only differ
in when the messages arrive.
"""

import math
from collections import deque
from dataclasses import dataclass
from io import BytesIO
from types import MappingProxyType

import nats.errors
import trio
from tests.fakes.faults import one_millisecond
from tests.fakes.jetstream import api_error
from tests.fakes.nats_server import MAX_PAYLOAD_BYTES, read_message

from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.subscriptions import SizedMsg

_RECONNECT_S = 0.25


@dataclass(frozen=True)
class Unanswered:
    """A write that is never answered. Later writes may overtake it."""

    arrives_after_s: float
    breaks_after: int | None = None
    """How many of its events arrive, without the marker; None if the whole write arrives."""


LOST_ACK = Unanswered(0.0)
NEVER_STORED = Unanswered(math.inf)


def stored_after(seconds):
    """Return the fault that stores a batch `seconds` after it was sent, without an answer."""
    return Unanswered(seconds)


def broken_after(events, *, seconds=0.0):
    """Return the fault that stores only the first `events` of a chain, perhaps late."""
    return Unanswered(seconds, breaks_after=events)


@dataclass(frozen=True)
class Rejected:
    """A write of which nothing is stored, and whose requests JetStream answers with this error."""

    code: int
    description: str
    status: int = 400


NO_LEADER = Rejected(10008, "JetStream system temporarily unavailable", 503)
WRONG_FENCE = Rejected(10071, "wrong last sequence")
STREAM_FULL = Rejected(10077, "maximum messages exceeded", 503)
BAD_EVENT = Rejected(10097, "header size exceeds maximum allowed of 64k")

DENIED = "denied"
"""The fault of a write for whose first subject the user lacks the permission."""


class FakeSession(NatsSession):
    def __init__(
        self, server, *, latency=one_millisecond, on_send=lambda _: None, fault_of=lambda _: None
    ):
        """`on_send` and `fault_of` get the messages of each write, before they arrive."""
        super().__init__(["nats://127.0.0.1:4222"], name="fake")
        self.server = server
        self.latency = latency
        self.on_send = on_send
        self.fault_of = fault_of
        self.can_freeze = True
        """If False, messages are received at once instead of in `run`, which saves CPU time."""
        self.stalled_until = 0.0
        """Sent messages don't reach the server before this time."""
        self._offline_until = 0.0
        self._outage = trio.CancelScope()

    async def run(self, *, task_status=trio.TASK_STATUS_IGNORED):
        """See `NatsSession.run`. This task receives, so a frozen process receives nothing."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pending.run_timer)
            task_status.started()
            await self._stay_connected()

    async def _stay_connected(self):
        while True:
            with trio.CancelScope() as self._outage:
                await _sleep_until(lambda: self._offline_until)
            if trio.current_time() < self._offline_until:  # the next outage has begun already
                continue
            self._keeper._client = connection = _Connection(self, self._subscriptions.wanted)
            self._keeper.connected_at_s, self._keeper.connected.value = trio.current_time(), True
            try:
                await connection.receive()
            finally:
                connection.close()
            await self._keeper._on_disconnected()

    def disconnect(self, seconds=_RECONNECT_S, *, delivers=math.inf):
        """Break the connection. Only the first `delivers` messages on their way still arrive."""
        self._offline_until = max(self._offline_until, trio.current_time() + seconds)
        if self._keeper._client is not None:
            self._keeper._client.close(delivers=delivers)

    def reconnect(self):
        """End an outage early."""
        self._offline_until = 0.0
        self._outage.cancel()

    async def deny(self, subject):
        """Receive the server's report that publishing to a subject isn't permitted."""
        error = nats.errors.Error(f'nats: Permissions Violation for Publish to "{subject}"')
        await self._keeper._on_error(None, error)

    async def _apply_subscriptions(self, again=()):
        await trio.lowlevel.checkpoint()  # the server sees the wanted subjects directly

    def _is_delayed(self, offset, due_at_s):
        return False  # there are no pings that could show a slow link


class _Connection:
    """A `PatchedClient` for the session, and a client for the server."""

    max_payload = MAX_PAYLOAD_BYTES
    server_id = server_name = "fake"
    server_info = MappingProxyType({"server_name": "fake", "version": "2.15.1"})
    is_behind = False

    def __init__(self, session, subscriptions):
        self.subscriptions = subscriptions
        self._session = session
        self._is_open = True
        self._delivers = math.inf
        self._in_flight = deque()
        """The messages of each write that hasn't arrived yet, with the time of its arrival."""
        self._next_arrival = trio.CancelScope()
        self._incoming, self._received = trio.open_memory_channel(math.inf)
        session.server.clients.append(self)
        # The network isn't part of the process: it goes on if the process is frozen or has exited.
        trio.lowlevel.spawn_system_task(self._carry)

    def send(self, pieces):
        file = BytesIO(b"".join(pieces))
        messages = [read_message(line, file) for line in file]
        if self._is_open and messages:
            if (fault := self._session.fault_of(messages)) is None:
                self._in_flight.append((trio.current_time() + self._session.latency(), messages))
                self._next_arrival.deadline = self._arrives_at()
            else:
                trio.lowlevel.spawn_system_task(self._suffer, fault, messages)
            self._session.on_send(messages)

    async def _suffer(self, fault, messages):
        session, server = self._session, self._session.server
        await trio.sleep(session.latency())
        match fault:
            case Unanswered(arrives_after_s, breaks_after):
                if breaks_after is not None:
                    assert not server.jetstream.is_cluster, "only a single server gets chains"
                    messages = messages[:-1][:breaks_after]
                await trio.sleep(arrives_after_s)
                for message in messages:
                    server.publish(message._replace(reply=""))
            case Rejected(code, description, status):
                for message in messages:
                    server.answer(message, api_error(code, description, status))
            case _:
                assert fault is DENIED
                await session.deny(messages[0].subject)

    def _arrives_at(self):
        """Return when the oldest write in flight reaches the server."""
        if not self._in_flight:
            return math.inf
        return max(self._in_flight[0][0], self._session.stalled_until)

    async def _carry(self):
        while self._is_open or self._in_flight:
            with trio.move_on_at(self._arrives_at()) as self._next_arrival:
                await trio.sleep_forever()
            while self._arrives_at() <= trio.current_time():
                for message in self._in_flight.popleft()[1]:
                    self._delivers -= 1
                    if self._delivers >= 0:
                        self._session.server.publish(message)

    def deliver(self, subscription, message):
        if self._session.can_freeze:
            self._incoming.send_nowait((subscription, message))
        else:
            self._pass_on(subscription, message)

    async def receive(self):
        """Pass messages to their subscribers, until the connection is closed."""
        async for subscription, message in self._received:
            self._pass_on(subscription, message)

    def _pass_on(self, subscription, it):
        if receive := self.subscriptions.get(subscription):
            receive(SizedMsg(None, it.subject, it.reply, it.payload, dict(it.headers) or None))

    def close(self, *, delivers=math.inf):
        if self._is_open:
            self._is_open, self._delivers = False, delivers
            self._session.server.clients.remove(self)
            self._next_arrival.cancel()
            self._incoming.close()


async def _sleep_until(deadline):
    """Wait for the time that `deadline` returns, which may be postponed meanwhile."""
    while trio.current_time() < deadline():  # noqa: ASYNC110 - it doesn't poll
        await trio.sleep_until(deadline())
