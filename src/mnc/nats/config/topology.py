"""Decide whether JetStream is clustered. Pure.

A cluster's name proves little. A lone server can have one, and then answers STREAM.INFO exactly
like a cluster's server with the only replica. A leaf node that is in no cluster reports its own
name as the cluster's. But only a cluster adds `cluster` to the streams in an answer to STREAM.LIST.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from mnc.nats.config.stream_info import ClusterInfo, StreamInfo


class Topology(Enum):
    """How the servers that can hold a stream are arranged."""

    STANDALONE = auto()
    CLUSTERED = auto()
    PROBABLY_CLUSTERED = auto()
    """The server names a cluster, but no stream could be listed."""
    UNKNOWN = auto()

    @property
    def is_clustered(self) -> bool | None:
        """What to tell operators; None if unknown."""
        return None if self is Topology.UNKNOWN else self.may_be_clustered

    @property
    def may_be_clustered(self) -> bool:
        """Whether to take the precautions that a cluster needs."""
        return self is not Topology.STANDALONE


class Holder(NamedTuple):
    """The server that holds a stream, or that would get a new one."""

    name: str | None
    cluster: str | None
    has_peers: bool
    """Whether it has shown that its cluster has routes to other servers."""

    @classmethod
    def of(cls, info: StreamInfo) -> "Holder":
        """Return the leader of an existing stream."""
        cluster = info.cluster
        return cls(cluster.leader, cluster.name, bool(cluster.replicas or cluster.raft_group))


def topology_of(holder: Holder | None, listed: Sequence[StreamInfo] = ()) -> Topology:
    """Return the topology. `listed` has any streams from an answer to STREAM.LIST.

    `holder` is None for a stream that will be created on another server than the connected one.
    """
    if holder is not None and not holder.cluster:
        return Topology.STANDALONE
    if holder is not None and holder.has_peers:
        return Topology.CLUSTERED
    if listed:
        is_alone = all(stream.cluster == ClusterInfo() for stream in listed)
        return Topology.STANDALONE if is_alone else Topology.CLUSTERED
    if holder is None or holder.cluster == holder.name:
        return Topology.UNKNOWN
    return Topology.PROBABLY_CLUSTERED
