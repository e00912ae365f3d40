"""Instances that talk to one another over a real broker, in this process or in another.

When run as a program, this module starts an instance that listens until it is killed:
instances.py URL CLUSTER NODE
"""

import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio

from mnc.cluster.messages import Heard, Hello, Probe, Propose, Stamp, Unreachable, scope
from mnc.cluster.transport import NatsTransport
from mnc.nats.connection.session import NatsSession
from mnc.raft import NodeId

_CONNECT_S = 10.0
_ASK_EVERY_S = 0.02
_SCOPE = scope(database="shop", stream="cs")


@dataclass(eq=False, slots=True, kw_only=True)
class Instance:
    """A NATS session and a cluster transport, with helpers to send and receive messages."""

    url: str
    cluster: str
    node: NodeId
    size: int = 3
    session: NatsSession = field(init=False)
    transport: NatsTransport = field(init=False)

    def __post_init__(self):
        self.session = NatsSession([self.url], name=self.node)
        self.transport = NatsTransport(
            self.session,
            cluster=self.cluster,
            node=self.node,
            stamp=Stamp(size=self.size, scope=_SCOPE),
        )

    async def run(self, task_status=trio.TASK_STATUS_IGNORED):
        async with trio.open_nursery() as nursery:
            await nursery.start(self.session.run)
            await nursery.start(self.transport.run)
            await self.settle()
            task_status.started()

    async def settle(self):
        """Wait until the session is connected and NATS has processed everything sent so far."""
        with trio.fail_after(_CONNECT_S):
            await self.session.wait_connected()
            await self.session.call(lambda client: client.flush())

    async def propose(self, *commands, receiver):
        messages = [
            Propose(sender=self.node, receiver=receiver, command=command) for command in commands
        ]
        await self.transport.send(messages, group=None)

    async def say_hello(self):
        hello = Hello(
            sender=self.node, name="pod", group=None, last_term=0, last_index=0, leaderless_s=0.0
        )
        await self.transport.send([hello], group=None)

    async def probe(self, receiver):
        await self.transport.send([Probe(sender=self.node, receiver=receiver)], group=None)

    def arrived(self):
        arrivals = []
        while self.transport.arrivals.statistics().current_buffer_used:
            arrivals.append(self.transport.arrivals.receive_nowait())
        return arrivals

    async def next_command(self):
        while True:
            match await self.transport.arrivals.receive():
                case Heard(message=Propose(command=command)):
                    return command

    async def wait_unreachable(self, node):
        while Unreachable(node=node) not in self.arrived():
            await self.probe(node)
            await trio.sleep(_ASK_EVERY_S)


@contextmanager
def start_child(url, cluster, node):
    """Run a listening instance in a child process, and kill it on exit."""
    command = [sys.executable, __file__, url, cluster, node]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        try:
            assert "listening\n" in child.stdout  # reads up to this line, past what is logged
            yield child
        finally:
            child.kill()


async def _main():
    url, cluster, node = sys.argv[1:]
    async with trio.open_nursery() as nursery:
        await nursery.start(Instance(url=url, cluster=cluster, node=NodeId(node)).run)
        print("listening", flush=True)  # noqa: T201 - the parent process waits for this line


if __name__ == "__main__":
    trio.run(_main)
