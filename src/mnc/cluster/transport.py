"""Carries the messages between the instances of a cluster, over core NATS.

Each instance subscribes to its own subject, and to a broadcast subject for Hello messages. Delivery
is at most once, which the cluster's protocol tolerates.

NATS also serves as a fast failure detector. A message to one instance has a reply subject that
names the receiver. Instances never reply, but if the receiver's process has exited, the server
sends "no responders" to that subject within milliseconds, long before an election timeout. A frozen
process is still subscribed, so only the timeout detects it.

A frozen process receives old messages when it resumes. That is harmless, except that the sender of
an old Hello may be gone by then.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import structlog
import trio

from mnc.cluster import messages
from mnc.cluster.messages import Arrival, ClusterMessage, Hello, Stamp, Unreachable
from mnc.errors import NatsError
from mnc.model import GroupId
from mnc.nats.connection.session import NO_RESPONDERS, NatsSession
from mnc.nats.connection.subscriptions import Msg
from mnc.raft import NodeId

NOT_STORED: Final = {"Nats-Expected-Stream": "."}
"""A header that keeps JetStream from storing a message, because no stream can be named ".". Without
it, a stream called mnc, whose subjects overlap the cluster's, would deliver heartbeats to its
consumers."""

HEADER_BYTES: Final = 40
"""An upper bound for the encoded size of NOT_STORED. The server's max_payload includes headers."""

_MAX_QUEUED = 256
"""The size of the receive queue: more than a second of traffic in a group of nine. Further messages
are dropped, which is safe because senders retry."""

_MAX_QUEUED_FOR_HELLO = _MAX_QUEUED // 2
"""Hellos may fill only half of the queue, so that they can't crowd out Raft's messages."""

_RECONNECTING_S = 1.0
"""How long "no responders" is ignored after connecting, while others reconnect and subscribe."""

_SUBSCRIBE_AGAIN_S = 2.0
"""How often a denied subscription is retried, in case the permission has been granted."""

_DENIAL_VALID_S = 2 * _SUBSCRIBE_AGAIN_S + 1
"""How long a denied subscription is reported. While the permission is missing, a retry is denied
again within this time, so the report stays."""

_FOREIGN_SHOWN_S = 30.0
"""How long a mismatched instance is reported after its last message. An instance without a group
sends two Hellos per second. A member of another group sends them only while it has no leader."""

_MAX_FOREIGN_INSTANCES = 64
"""How many mismatched instances are remembered, which bounds memory."""


class ForeignInstances:
    """The most recently seen instances whose version or settings don't match this cluster."""

    def __init__(self) -> None:
        self._heard: dict[str, tuple[str, float]] = {}

    def note(self, sender: str | None, reason: str, *, now_s: float) -> bool:
        """Remember an instance; return whether the sender or its reason is new."""
        name = sender or "?"
        known, _ = self._heard.pop(name, (None, now_s))
        self._heard[name] = (reason, now_s)
        while len(self._heard) > _MAX_FOREIGN_INSTANCES:
            del self._heard[next(iter(self._heard))]
        return known != reason

    def heard_lately(self, now_s: float) -> Mapping[str, str]:
        """Return the reason for the mismatch of each instance seen in the last 30 seconds."""
        return {
            name: reason
            for name, (reason, heard_at_s) in self._heard.items()
            if now_s - heard_at_s <= _FOREIGN_SHOWN_S
        }


class NatsTransport:
    """Sends and receives the messages of one instance."""

    def __init__(self, session: NatsSession, *, cluster: str, node: NodeId, stamp: Stamp) -> None:
        """`cluster` and `node` become tokens of subjects, so they must be valid as such."""
        self._session = session
        self._node = node
        self._stamp = stamp
        self._subjects = f"mnc.cluster.{cluster}"
        self._inbox = f"{session.inbox_prefix}.mnc.{node}"
        self._arrivals_sender, self.arrivals = trio.open_memory_channel[Arrival](_MAX_QUEUED)
        """All arrivals except this instance's own Hellos, in order for each sender.

        While the queue is full, new arrivals are dropped. A Hello may overtake other messages.
        """
        self._foreign = ForeignInstances()
        self._too_large: set[str] = set()
        self.dropped = 0
        """How many received messages were dropped because the queue was full."""
        self._log = structlog.get_logger()

    @property
    def foreign_instances(self) -> Mapping[str, str]:
        """Recently seen instances that don't match this cluster, with the reason.

        This instance is included if NATS denies it permission for the cluster's subjects.
        """
        foreign = dict(self._foreign.heard_lately(trio.current_time()))
        if self._is_denied():
            foreign[self._node] = f"NATS denies {self._subjects}.> to the user of this instance"
        return foreign

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Receive messages until cancelled. Calls `task_status.started()` once subscribed.

        Cancellation: ends the subscriptions, so the others learn that this node is unreachable.
        """
        async with (
            # Subscribe to the inbox first: an incoming message may trigger a send to a dead node,
            # whose "no responders" must not be missed.
            self._session.subscription(f"{self._inbox}.*", self._on_undelivered),
            self._session.subscription(self._subject_of(self._node), self._on_message),
            self._session.subscription(f"{self._subjects}.hello", self._on_message),
        ):
            task_status.started()
            while True:
                await trio.sleep(_SUBSCRIBE_AGAIN_S)
                if self._is_denied():
                    await self._session.subscribe_again(f"{self._subjects}.")

    async def send(self, outgoing: Sequence[ClusterMessage], *, group: GroupId | None) -> None:
        """Send messages on a best-effort basis, silently dropping those that can't be sent now.

        If a receiver isn't connected, an Unreachable for it appears in `arrivals`.

        Cancellation: some messages may have been sent.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        with suppress(NatsError):
            max_payload = self._session.max_payload_bytes
            self._session.send_now([self._encode(each, group, max_payload) for each in outgoing])

    def _encode(self, message: ClusterMessage, group: GroupId | None, max_payload: int) -> bytes:
        data = messages.encode(message, group=group, stamp=self._stamp)
        if len(data) + HEADER_BYTES > max_payload:  # the server would close the connection
            if (kind := type(message).__name__) not in self._too_large:  # log once, despite retries
                self._too_large.add(kind)
                self._log.error(
                    "cluster.message_too_large",
                    kind=kind,
                    size_bytes=len(data),
                    max_payload_bytes=max_payload,
                )
            return b""
        if isinstance(message, Hello):
            return self._session.encode(f"{self._subjects}.hello", data, NOT_STORED)
        reply = f"{self._inbox}.{message.receiver}"
        return self._session.encode(
            self._subject_of(message.receiver), data, NOT_STORED, inbox=reply
        )

    def _is_denied(self) -> bool:
        subject = self._subject_of(self._node)
        return self._session.denials.include(subject, within_s=_DENIAL_VALID_S)

    def _subject_of(self, node: NodeId) -> str:
        return f"{self._subjects}.node.{node}"

    # --- callbacks in the asyncio loop; they must not raise -------------------------------------

    def _on_message(self, message: Msg) -> None:
        try:
            heard = messages.decode(message.data, stamp=self._stamp)
        except messages.ForeignMessageError as error:
            if self._foreign.note(error.sender, error.reason, now_s=trio.current_time()):
                self._log.warning("cluster.stranger", sender=error.sender, reason=error.reason)
            return
        if isinstance(heard.message, Hello):
            if heard.message.sender == self._node:
                return
            if self.arrivals.statistics().current_buffer_used >= _MAX_QUEUED_FOR_HELLO:
                self.dropped += 1
                return
        self._enqueue(heard)

    def _on_undelivered(self, message: Msg) -> None:
        if (message.headers or {}).get("Status") != NO_RESPONDERS:
            return
        if self._session.connected_for_s > _RECONNECTING_S:
            receiver = NodeId(message.subject.rpartition(".")[2])
            self._enqueue(Unreachable(node=receiver))

    def _enqueue(self, arrival: Arrival) -> None:
        try:
            self._arrivals_sender.send_nowait(arrival)
        except trio.WouldBlock:
            self.dropped += 1
        except trio.BrokenResourceError:
            pass  # the receiver has ended
