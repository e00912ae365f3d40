"""Checks whether enough instances of a cluster are running, by listening to their messages."""

import trio

from mnc.cluster import messages
from mnc.cluster.messages import Stamp
from mnc.commands.check.finding import Check, Finding
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.subscriptions import Msg
from mnc.problems import Kind

INSTANCES = Check("settings", "instances")

_LISTEN_S = 0.7
"""How long to listen, which is long enough to hear every running instance.

An instance without a Raft group sends a Hello at least every 0.6 s. Members of a group send ten
messages a second.
"""


async def check_instances(session: NatsSession, *, cluster: str, stamp: Stamp) -> Finding:
    """Count the running instances, by listening to their messages for less than a second.

    The session must be connected.
    """
    subjects = f"mnc.cluster.{cluster}"
    senders = set[str]()
    groups = set[str]()
    all_heard = trio.Event()

    def receive(message: Msg) -> None:
        try:
            envelope = messages.decode(message.data, stamp=stamp)
        except messages.ForeignMessageError:
            return
        senders.add(envelope.message.sender)
        if envelope.group is not None:
            groups.add(envelope.group)
        if len(senders) >= stamp.size:
            all_heard.set()

    async with (
        session.subscription(f"{subjects}.hello", receive),
        session.subscription(f"{subjects}.node.*", receive),
    ):
        with trio.move_on_after(_LISTEN_S):
            await all_heard.wait()
    if session.denials.include(f"{subjects}.hello", within_s=2 * _LISTEN_S):
        return INSTANCES.problem(
            f"NATS denies this user access to the subjects {subjects}.>, which mnc's instances "
            "use to communicate",
            "allow the user to publish and subscribe to these subjects",
        )
    return instance_finding(len(senders), size=stamp.size, has_group=bool(groups))


def instance_finding(heard: int, *, size: int, has_group: bool) -> Finding:
    """Check that enough instances were `heard`: all to form a cluster, a majority to keep it going.

    Too few are only a warning, because more may start later.
    """
    there = f"{heard} of {size} instances"
    wanted = size // 2 + 1 if has_group else size
    if heard >= wanted:
        return INSTANCES.ok(there)
    return INSTANCES.warning(
        there,
        f"start more instances: capture begins when {wanted} instances run; for a single "
        "instance, set RAFT_CLUSTER_SIZE=1",
        Kind.NO_QUORUM,
    )
