"""Read the facts on which `mnc.nats.setup.stream_plan` decides. Nothing is changed.

Each request is only sent if the earlier answers leave its question open. So a stream on a server
without a cluster name, or one that has atomic batches and replicas, needs no request at all.
"""

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from mnc.errors import NatsError
from mnc.nats.config.permissions import STREAM_LIST
from mnc.nats.config.stream_info import ClusterInfo, StreamInfo, unsupported_server
from mnc.nats.config.topology import Holder, Topology, topology_of
from mnc.nats.connection.optional_requests import OptionalRequest
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import list_streams
from mnc.nats.setup.publishing_mode import parse_version, versions_in
from mnc.nats.setup.server_versions import ask_versions
from mnc.nats.setup.stream_plan import StreamFacts, WantedStream, plan_stream
from mnc.support.supported_servers import NATS_SERVER

_PROVEN: Final = {Topology.STANDALONE, Topology.CLUSTERED}


class Survey:
    """Asks about the servers of one stream. Without a connection, the methods raise NatsError."""

    def __init__(self, session: NatsSession) -> None:
        self._session = session
        self._listing = OptionalRequest()

    async def facts(self, info: StreamInfo | None, wanted: WantedStream) -> StreamFacts:
        """Return the facts about a stream; `info` is None if the stream doesn't exist.

        Raises NatsRefusedError if the stream would be created on an unsupported server.
        """
        facts = await self._facts(info, wanted)
        oldest = min(filter(None, facts.versions), default=None)
        if info is None and oldest is not None and not NATS_SERVER.is_met_by(oldest):
            raise unsupported_server(oldest)
        return facts

    async def _facts(self, info: StreamInfo | None, wanted: WantedStream) -> StreamFacts:
        topology = await self.topology(info)
        version = None
        if info is not None:
            version = versions_in(info)[0]
        elif topology is Topology.STANDALONE and not self._session.is_remote:
            version = parse_version(self._session.server_info.get("version", ""))
        facts = StreamFacts(
            config=None if info is None else info.config,
            topology=topology,
            versions=[version] if topology is Topology.STANDALONE else [version, None],
            now=datetime.now(UTC),
        )
        if not plan_stream(facts, wanted).batches.needs_versions:
            return facts
        cluster = ClusterInfo() if info is None else info.cluster
        return replace(facts, versions=await ask_versions(self._session, cluster))

    async def topology(self, info: StreamInfo | None) -> Topology:
        """Return the topology around a stream; `info` is None if the stream doesn't exist."""
        holder = self._connected() if info is None else Holder.of(info)
        if (topology := topology_of(holder)) in _PROVEN:
            return topology
        subject = ">" if info is None else next(iter(info.config.subjects), ">")
        # The user may lack this permission, and a cluster's answer waits for offline servers.
        with (
            suppress(NatsError),
            self._listing.attempt(),
            self._session.denials.expected(STREAM_LIST),
        ):
            return topology_of(holder, await list_streams(self._session, subject=subject))
        return topology

    def _connected(self) -> Holder | None:
        """Return the connected server, if a new stream is placed there or in its cluster."""
        if self._session.is_remote:
            return None
        info = self._session.server_info
        return Holder(info.get("server_name"), info.get("cluster"), bool(info.get("connect_urls")))
