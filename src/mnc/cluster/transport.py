"""How the instances of a cluster talk to one another, over core NATS.

Each instance subscribes to a subject of its own, and to one for all instances of the cluster.
Messages aren't stored, so they may get lost, which the cluster's protocol expects.

A message to one instance has a reply subject that names the receiver. Nobody replies. But if the
receiver's process has ended, the server sends "no responders" there, within milliseconds and so
long before an election time-out. A frozen process is still subscribed, so it isn't noticed.

A process that was frozen receives old messages when it continues. That is harmless, except that the
sender of an old Hello may be gone by then.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import structlog
import trio

from mnc.cluster import messages
from mnc.cluster.messages import Arrival, ClusterMessage, Hello, Stamp, Unreachable
from mnc.errors import SinkError
from mnc.model import GroupId
from mnc.nats.session import NO_RESPONDERS, NatsSession
from mnc.nats.subscriptions import Msg
from mnc.raft import NodeId

NOT_STORED: Final = {"Nats-Expected-Stream": "."}
"""No stream has this name, so JetStream stores no message with this header. Otherwise a stream
called mnc, whose subjects overlap the cluster's, would deliver heartbeats to its consumers."""

HEADER_BYTES: Final = 40
"""An upper bound for the size of these headers, which counts towards max_payload."""

_CAPACITY = 256
"""How many received messages may wait: more than a second's from a group of nine. Further ones are
dropped, because important messages are repeated."""

_CAPACITY_FOR_HELLO = _CAPACITY // 2
"""Leaves room for the messages of the group if too many instances look for one."""

_RECONNECTING_S = 1.0
"""How long "no responders" is ignored after connecting, while others reconnect and subscribe."""

_SUBSCRIBE_AGAIN_S = 2.0
"""How often a denied subscription is repeated, in case it is permitted now."""

_DENIED_LATELY_S = 2 * _SUBSCRIBE_AGAIN_S + 1
"""How long a denial counts. If it persists, there is a new one within this time."""

_SHOWN_S = 30.0
"""How long an instance is shown after its last message. One without a group sends two messages a
second; one of another group sends them only while it looks for its leader."""

_LIMIT = 64
"""How many are remembered, so that memory stays bounded however many there are."""


class ForeignInstances:
    """The 64 foreign instances that were heard last."""

    def __init__(self) -> None:
        self._heard: dict[str, tuple[str, float]] = {}

    def note(self, sender: str | None, reason: str, *, now_s: float) -> bool:
        """Remember an instance; return whether the sender or its reason is new."""
        name = sender or "?"
        known, _ = self._heard.pop(name, (None, now_s))
        self._heard[name] = (reason, now_s)
        while len(self._heard) > _LIMIT:
            del self._heard[next(iter(self._heard))]
        return known != reason

    def heard_lately(self, now_s: float) -> Mapping[str, str]:
        """Return why each instance of the last half minute is foreign, by sender."""
        return {
            name: reason
            for name, (reason, heard_at_s) in self._heard.items()
            if now_s - heard_at_s <= _SHOWN_S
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
        self._arrive, self.arrivals = trio.open_memory_channel[Arrival](_CAPACITY)
        """Everything that arrives except for one's own Hellos, in the order of each sender.

        While too many wait, new arrivals are dropped. A Hello may overtake other messages.
        """
        self._foreign = ForeignInstances()
        self._too_large: set[str] = set()
        self.dropped = 0
        """How many received messages were dropped because too many waited."""
        self._log = structlog.get_logger()

    @property
    def foreign_instances(self) -> Mapping[str, str]:
        """Instances that were heard lately but don't fit this cluster, with the reason.

        This instance is one of them if it may not use the cluster's subjects.
        """
        foreign = dict(self._foreign.heard_lately(trio.current_time()))
        if self._is_denied():
            foreign[self._node] = f"NATS denies {self._subjects}.> to the user of this instance"
        return foreign

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Receive messages until cancelled. Reports started once it has subscribed.

        Cancellation: ends the subscriptions, so the others learn that this node is unreachable.
        """
        async with (
            # The inbox first, because a received message may cause one to a node that is gone.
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
        """Send what can be sent now, and drop the rest without an error.

        A receiver that isn't connected arrives as Unreachable.

        Cancellation: some messages may have been sent.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        with suppress(SinkError):
            max_payload = self._session.max_payload_bytes
            self._session.send_now([self._encode(each, group, max_payload) for each in outgoing])

    def _encode(self, message: ClusterMessage, group: GroupId | None, max_payload: int) -> bytes:
        data = messages.encode(message, group=group, stamp=self._stamp)
        if len(data) + HEADER_BYTES > max_payload:  # the server would end the connection
            if (kind := type(message).__name__) not in self._too_large:  # they are repeated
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
        return self._session.is_denied(subject, within_s=_DENIED_LATELY_S)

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
            if self.arrivals.statistics().current_buffer_used >= _CAPACITY_FOR_HELLO:
                self.dropped += 1
                return
        self._take(heard)

    def _on_undelivered(self, message: Msg) -> None:
        if (message.headers or {}).get("Status") != NO_RESPONDERS:
            return
        if self._session.connected_for_s > _RECONNECTING_S:
            receiver = NodeId(message.subject.rpartition(".")[2])
            self._take(Unreachable(node=receiver))

    def _take(self, arrival: Arrival) -> None:
        try:
            self._arrive.send_nowait(arrival)
        except trio.WouldBlock:
            self.dropped += 1
        except trio.BrokenResourceError:
            pass  # the receiver has ended
