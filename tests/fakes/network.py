"""A network between instances in memory, with faults."""

from contextlib import suppress

import trio

from mnc.cluster.messages import Arrival, Heard, Hello, Unreachable

_CAPACITY = 256
_CAPACITY_FOR_HELLO = 128


class FakeNetwork:
    """Delivers each message immediately or drops it.

    Invariants: messages are queued only in the receiver's `arrivals`.
    """

    def __init__(self):
        self.loses = lambda _: False
        """Returns whether to drop a message."""
        self._transports = {}
        self._cut = set()
        self._deaf = set()

    @property
    def dropped(self):
        """How many messages overflowed the queues of the nodes' latest processes."""
        return sum(transport.dropped for transport in self._transports.values())

    def connect(self, node):
        """Return the transport of a new process. It replaces an earlier one of the same node."""
        self._transports[node] = transport = FakeTransport(self, node)
        return transport

    def disconnect(self, node):
        """End a node's connection. Others learn it when they send to it."""
        self._transports[node].is_connected = False

    def cut(self, sender, receiver):
        """Lose messages from one node to the other without an error."""
        self._cut.add((sender, receiver))

    def isolate(self, node):
        """Lose all messages from and to a node, as if it were frozen."""
        for other in self._transports.keys() - {node}:
            self.cut(node, other)
            self.cut(other, node)

    def deafen(self, node):
        """End a node's subscriptions. It can still send, but is unreachable for others."""
        self._deaf.add(node)

    def heal(self):
        """Undo `cut`, `isolate` and `deafen`."""
        self._cut.clear()
        self._deaf.clear()

    def carry(self, message, *, group):
        """Deliver a message to its receivers. Transports call this."""
        sender = message.sender
        if isinstance(message, Hello):
            receivers = [*(self._transports.keys() - {sender})]
        else:
            receivers = [message.receiver]
        for receiver in receivers:
            transport = self._transports.get(receiver)
            if (sender, receiver) in self._cut or self.loses(message):
                continue
            if transport is not None and transport.is_connected and receiver not in self._deaf:
                transport.arrive(Heard(message=message, group=group))
            elif not isinstance(message, Hello):
                self._transports[sender].arrive(Unreachable(node=receiver))


class FakeTransport:
    """One process's connection."""

    def __init__(self, network, node):
        self.node = node
        self.is_connected = True
        self.dropped = 0
        """How many arrivals were dropped because the queue was full."""
        self._network = network
        self._arrive, self.arrivals = trio.open_memory_channel[Arrival](_CAPACITY)

    def arrive(self, arrival):
        """Receive a message. The network calls this."""
        is_hello = isinstance(arrival, Heard) and isinstance(arrival.message, Hello)
        capacity = _CAPACITY_FOR_HELLO if is_hello else _CAPACITY
        if self.arrivals.statistics().current_buffer_used >= capacity:
            self.dropped += 1
        else:
            with suppress(trio.BrokenResourceError):  # a process that has ended
                self._arrive.send_nowait(arrival)

    async def send(self, messages, *, group):
        await trio.lowlevel.checkpoint()
        for message in messages:
            if self.is_connected:
                self._network.carry(message, group=group)
