"""Follow a stream: return every message in order, even if the connection breaks.

Messages come from an ephemeral consumer without acknowledgements. The follower keeps the position
itself, and after any error or gap it creates a new consumer at that position. If the stream has a
subject_transform, the follower filters by the stored subjects, and adds the published subject to
each message's headers.
"""

import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Literal, Protocol

import trio
from nats.aio.msg import Msg

from mnc.backoff import Backoff
from mnc.encode.dead_letter import SUBJECT_HEADER
from mnc.errors import SinkRefusedError, StreamMissingError
from mnc.model import StreamSeq
from mnc.nats.pull import MAX_WAIT_S, delivered_message, pull, wait_until_reachable
from mnc.nats.session import NatsSession
from mnc.nats.stream_api import StreamApi, StreamMessage, is_delete_marker
from mnc.nats.subject_transform import SubjectTransform

_BATCH_MESSAGES = 1000
"""The most messages in a pull request. The server may allow fewer (`max_request_batch`)."""

_MIN_BATCH_BYTES, _MAX_BATCH_BYTES = 256 * 1024, 8 * 1024 * 1024
"""The range for a pull request's `max_bytes`. A larger message is returned alone."""

_BATCH_S = 1.0
"""How long the answers to a request should occupy the link.

Acknowledgements on the same connection wait behind them, and nats-server disconnects a client that
doesn't take its messages within `write_deadline`, which is ten seconds by default.
"""

_INACTIVE_NS = 30_000_000_000
"""The consumer's `inactive_threshold`, unless the stream's limit is lower."""

_NEXT_CONSUMER = Backoff(first_s=0.1, max_s=30.0)
"""The backoff between consumers that fail at once, since a stream may allow only a few."""

_FIRST = StreamSeq(1)
_NS = 1_000_000_000


class MessageSource(Protocol):
    """A stream that is being followed. Not safe for two tasks at once."""

    @property
    def is_at_end(self) -> bool:
        """Whether the last batch reached the end of the stream at the time it was read."""
        ...

    async def next_batch(self) -> Sequence[StreamMessage]:
        """Return the next messages in order, or none after about a second.

        Raises StreamMissingError if the stream doesn't exist, and SinkError if it can't be read
        now. The next call continues after the last batch, also after an error or a cancellation.
        """
        ...


_End = Literal["full", "no more", "too large", "broken"]
"""Why a pull request has ended.

"too large" means that the next message exceeds the remaining `max_bytes`. After "broken", messages
may have been missed.
"""


@dataclass(slots=True, kw_only=True)
class _Consumer:
    name: str
    max_messages: int
    """How many messages a request may ask for."""
    delivered: int = 0

    def read(self, answers: Sequence[Msg]) -> tuple[list[StreamMessage], _End]:
        """Return the messages in the answers to a request, and count them as delivered."""
        messages: list[StreamMessage] = []
        for answer in answers:
            headers = answer.headers or {}
            if not answer.reply:  # the status that ends the request
                if headers.get("Description") == "Message Size Exceeds MaxBytes":  # status 409
                    return messages, "too large"
                is_normal = headers.get("Status") in {"404", "408"}  # no messages, or timed out
                return messages, "no more" if is_normal else "broken"
            found, consumer_seq = delivered_message(answer)
            if consumer_seq != self.delivered + 1:
                return messages, "broken"
            self.delivered = consumer_seq
            if not is_delete_marker(headers):
                messages.append(found)
        return messages, "full"


@dataclass(eq=False)
class StreamFollower:
    """Reads a stream from a position on, and waits for new messages.

    The follower returns every message once and in order, except for delete markers. If the stream
    is deleted and recreated, the follower continues with the new stream's first message.
    """

    session: NatsSession
    _: KW_ONLY
    stream: str
    subject_filters: Sequence[str]
    start: StreamSeq | None
    """The first sequence number to return; None to return only new messages."""
    headers_only: bool = False
    waits: bool = True
    """Whether to wait up to a second for a message, rather than return an empty batch at once."""
    until_now: bool = False
    """Whether to stop at the message that is the stream's last when the follower is opened."""

    def __post_init__(self) -> None:
        self._api = StreamApi(self.session, stream=self.stream)
        self._next_seq = self.start
        self._end = math.inf
        """The last sequence number to return."""
        self._inactive_ns = _INACTIVE_NS
        self._transform: SubjectTransform | None = None
        self._created: str | None = None
        self._consumer: _Consumer | None = None
        self.is_at_end = False
        self._batch_bytes = _MIN_BATCH_BYTES
        self._useless = 0
        """How many consumers in a row have failed to complete even one request."""
        self._next_consumer_at = -math.inf

    async def open(self) -> None:
        """Fix the start position now, so that no later message is missed.

        Without this call, the first `next_batch` fixes the position. Raises like `next_batch`.
        """
        try:
            info = await self._api.query("STREAM.INFO")
        except StreamMissingError:
            if self._next_seq is None or self._created is not None:
                self._next_seq, self._created = _FIRST, None  # a recreated stream starts again at 1
            raise
        created, last_seq = info["created"], info["state"]["last_seq"]
        self._transform = SubjectTransform.of(info["config"], self.subject_filters)
        limits = info["config"].get("consumer_limits") or {}
        self._inactive_ns = min(limits.get("inactive_threshold") or _INACTIVE_NS, _INACTIVE_NS)
        if self.until_now and self._end == math.inf:
            self._end = last_seq
        if self._next_seq is None:
            self._next_seq = StreamSeq(last_seq + 1)
        elif self._created not in {None, created}:  # the stream was recreated
            self._next_seq = _FIRST
        self._created = created

    async def next_batch(self) -> list[StreamMessage]:
        """See `MessageSource.next_batch`."""
        # After an error or a cancellation, the consumer may have delivered messages that were
        # lost. So the consumer is only put back once the request has completed.
        consumer, self._consumer = self._consumer, None
        self.is_at_end = False
        if consumer is None:
            wait_s = self._next_consumer_at - trio.current_time()
            if wait_s > 0:
                await trio.sleep(min(wait_s, MAX_WAIT_S))
                if wait_s > MAX_WAIT_S:
                    return []
            await self.open()
            if self._is_after_end():
                self.is_at_end = True
                return []
            consumer = await self._create_consumer()
        # After a failure, start small again: the link may no longer carry as much.
        max_bytes, self._batch_bytes = self._batch_bytes, _MIN_BATCH_BYTES
        began_at = trio.current_time()
        messages, end = await self._pull(consumer, consumer.max_messages, max_bytes=max_bytes)
        is_at_limit = end in {"too large", "full"}
        if end == "too large" and not messages:
            messages, end = await self._pull(consumer, 1)
        took_s = trio.current_time() - began_at
        self._batch_bytes = _next_batch_bytes(max_bytes, took_s) if is_at_limit else max_bytes
        self._consumer = None if end == "broken" else consumer
        if self._consumer or messages:
            self._useless, self._next_consumer_at = 0, -math.inf
        if messages:
            self._next_seq = StreamSeq(messages[-1].stream_seq + 1)
        self.is_at_end = end == "no more" or self._is_after_end()
        return [self._as_sent(message) for message in messages if message.stream_seq <= self._end]

    def _is_after_end(self) -> bool:
        return self._next_seq is not None and self._next_seq > self._end

    async def _create_consumer(self) -> _Consumer:
        config = {
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": self._next_seq,
            "filter_subjects": self._stored_at(),
            "ack_policy": "none",
            "headers_only": self.headers_only,
            "inactive_threshold": self._inactive_ns,
            "mem_storage": True,
            "num_replicas": 1,
        }
        body = {"stream_name": self.stream, "config": config}
        self._useless += 1  # until it has answered
        self._next_consumer_at = trio.current_time() + _NEXT_CONSUMER.longest_s(self._useless)
        created = await self._api.query("CONSUMER.CREATE", body)
        await wait_until_reachable(self.session, created)
        max_messages = created["config"].get("max_batch") or _BATCH_MESSAGES
        return _Consumer(name=created["name"], max_messages=min(max_messages, _BATCH_MESSAGES))

    def _stored_at(self) -> Sequence[str]:
        """Return the consumer's filters, after any transform. Raises SinkRefusedError."""
        if self._transform is None:
            return self.subject_filters
        if not self._transform.is_reversible:
            raise SinkRefusedError(
                f"stream {self.stream} moves events to {self._transform.destination}, which "
                "doesn't preserve the original subjects",
                remedy="let its subject_transform keep each wildcard, as from cs.> to events.>",
            )
        return self._transform.stored_at(self.subject_filters)

    async def _pull(
        self, consumer: _Consumer, batch: int, **bounds: int
    ) -> tuple[list[StreamMessage], _End]:
        """Request messages and return them. Waits only for the first one."""
        request: dict[str, object] = {"batch": batch, **bounds, "no_wait": True}
        if self.waits and not self.until_now:
            request["expires"] = int(MAX_WAIT_S * _NS)
        return consumer.read(await pull(self.session, self.stream, consumer.name, request))

    def _as_sent(self, message: StreamMessage) -> StreamMessage:
        """Add the published subject to the headers if the stream transforms subjects."""
        if self._transform is None:
            return message
        original = {SUBJECT_HEADER: self._transform.sent_to(message.subject)}
        # A dead letter already has this header, which takes precedence.
        return message._replace(headers={**original, **message.headers})


def _next_batch_bytes(batch_bytes: int, took_s: float) -> int:
    """Return the next `max_bytes`, after a request that reached `batch_bytes` in `took_s`."""
    factor = 4 if 4 * took_s <= _BATCH_S else _BATCH_S / took_s
    return min(max(int(batch_bytes * factor), _MIN_BATCH_BYTES), _MAX_BATCH_BYTES)
