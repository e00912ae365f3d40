"""Find out whether the hub behind a leaf node allows smaller messages than the leaf node does.

A NATS client only learns the `max_payload` of the server that it is connected to. If the hub, or
the account there, allows less, the hub answers a larger message by dropping the leaf node's
connection. The client only sees a missing acknowledgement, and every retry disconnects the leaf
node again.

So when the largest message so far goes unanswered, `HubLimit` sends harmless requests of growing
size, each followed by a small one. If the small request is answered and the large one isn't, the
previous size is the limit. The leaf node is disconnected twice: by the message, and by one request.
"""

import math
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Final
from weakref import WeakKeyDictionary

import structlog
import trio
from nats.aio.msg import Msg
from nats.nuid import NUID

from mnc.errors import NatsUnavailableError, OutcomeUnknownError
from mnc.nats.connection.session import NO_RESPONDERS, NatsSession
from mnc.support.quoting import shell_word

_ALWAYS_ALLOWED_BYTES: Final = 8 * 1024

_ESTIMATE_ERROR_BYTES: Final = 4096
"""By how much a caller may overestimate the size of a message."""

_VALID_S: Final = 3600.0
"""How long a measured limit applies. Then larger messages are tried, in case it was raised."""

_RECONNECT_S: Final = 30.0
"""How long to wait for the leaf node to reach its hub again."""

_ANSWER_S: Final = 2.0


def probe_sizes(passed_bytes: int, failed_bytes: int) -> Iterator[int]:
    """Yield growing sizes above `passed_bytes`, the last of which is `failed_bytes`.

    Each size is at most 25% above the previous one. The sizes include the powers of two, such as
    512 KiB, because these are the usual limits.
    """
    size = _ALWAYS_ALLOWED_BYTES
    while size < failed_bytes:
        if size > passed_bytes:
            yield size
        size += 2 ** (size.bit_length() - 3)
    yield failed_bytes


class HubLimit:
    """What is known about the largest message that reaches JetStream through one session."""

    def __init__(self) -> None:
        self._passed_bytes = _ALWAYS_ALLOWED_BYTES
        self._limit_until = -math.inf
        self._measuring = trio.Lock()

    @property
    def max_bytes(self) -> int | None:
        """The limit for headers and payload together, or None if none was found."""
        return self._passed_bytes if trio.current_time() < self._limit_until else None

    def is_known_to_pass(self, size_bytes: int) -> bool:
        """Return whether a message of this size needs no `attempt`."""
        return size_bytes <= self._passed_bytes

    @asynccontextmanager
    async def attempt(
        self, session: NatsSession, stream: str, size_bytes: int
    ) -> AsyncIterator[None]:
        """Run a block that sends a message of `size_bytes`; measure the limit if it gets no answer.

        The block's error is raised in any case. Raises NatsUnavailableError instead of running the
        block if the limit is found meanwhile, so that the caller tries again with `max_bytes`.
        """
        if not session.is_remote:
            yield
            return
        if self._measuring.locked():  # the message could disconnect the leaf node during a probe
            async with self._measuring:
                pass
        if self.max_bytes is not None and size_bytes > self.max_bytes:
            raise NatsUnavailableError("a message is over the max_payload of the leaf node's hub")
        late_acks = session.late_acks
        try:
            yield
        except (OutcomeUnknownError, NatsUnavailableError) as error:
            if error.code is None:  # JetStream hasn't answered
                async with self._measuring:
                    with suppress(OutcomeUnknownError, NatsUnavailableError):  # just an outage
                        await self._measure(session, stream, size_bytes, late_acks=late_acks)
            raise
        self._passed_bytes = max(self._passed_bytes, size_bytes - _ESTIMATE_ERROR_BYTES)

    async def _measure(
        self, session: NatsSession, stream: str, failed_bytes: int, *, late_acks: int
    ) -> None:
        """Probe for the limit. `late_acks` is the session's count from before the message."""
        if self.max_bytes is not None or self.is_known_to_pass(failed_bytes):
            return
        subject = f"$JS.API.STREAM.INFO.{stream}"
        await _wait_for_answer(session, subject)
        await trio.sleep(_ANSWER_S)  # a late acknowledgement may follow that answer
        for size_bytes in probe_sizes(self._passed_bytes, failed_bytes):
            if session.late_acks > late_acks:  # the link is just slow, and probes would occupy it
                return
            if not await _passes(session, subject, size_bytes):
                break
            self._passed_bytes = max(self._passed_bytes, size_bytes)
        else:
            return
        self._limit_until = trio.current_time() + _VALID_S
        structlog.get_logger().warning(
            "nats.hub_limit_found",
            stream=stream,
            max_bytes=self._passed_bytes,
            reason="the hub has a lower max_payload than the leaf node, and disconnects the leaf "
            "node whenever a message exceeds the hub's limit",
            remedy="give the hub and the leaf node the same max_payload, or run: nats stream edit "
            f"{shell_word(stream)} --max-msg-size={self._passed_bytes:d}",
        )


_LIMITS: Final[WeakKeyDictionary[NatsSession, HubLimit]] = WeakKeyDictionary()


def hub_limit_of(session: NatsSession) -> HubLimit:
    """Return the limit that all streams and buckets of a session share."""
    return _LIMITS.setdefault(session, HubLimit())


async def _passes(session: NatsSession, subject: str, size_bytes: int) -> bool:
    """Return whether a request of this size is answered. Raises NatsError if that stays unclear."""
    answers: list[Msg] = []
    answered = trio.Event()

    def receive(answer: Msg) -> None:
        answers.append(answer)
        answered.set()

    connected_at_s = session.connected_at_s
    inbox = f"{session.inbox_prefix}.{NUID().next().decode()}"
    async with session.subscription(inbox, receive):
        await session.send([session.encode(subject, b"{}".ljust(size_bytes), inbox=inbox)])
        await _wait_for_answer(session, subject)
        with trio.move_on_after(_ANSWER_S):  # JetStream may answer out of order
            await answered.wait()
    is_unreachable = any((it.headers or {}).get("Status") == NO_RESPONDERS for it in answers)
    if is_unreachable or session.connected_at_s != connected_at_s:
        raise NatsUnavailableError("the connection to JetStream was interrupted")
    return bool(answers)


async def _wait_for_answer(session: NatsSession, subject: str) -> None:
    """Repeat a small request until it is answered. Raises NatsError after `_RECONNECT_S`."""
    deadline = trio.current_time() + _RECONNECT_S
    while True:
        try:
            await session.request(subject, b"", timeout_s=_ANSWER_S)
        except (OutcomeUnknownError, NatsUnavailableError):
            if trio.current_time() > deadline or not session.connected_for_s:
                raise
            await trio.sleep(0.25)
        else:
            return
