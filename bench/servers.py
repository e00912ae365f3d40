"""Run fresh embedded servers and connectors for a bench."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from pymongo import MongoClient
from pymongo.database import Database
from tests.support.bystanders import Bystanders
from tests.support.checklist import CHECKLIST
from tests.support.connector import ConnectorProcess
from tests.support.jetstream import ask_jetstream, create_stream
from tests.support.nats_cluster import NODES, NatsCluster

from bench.distance import distant_port
from bench.processes import CpuMeter
from mnc.commands.embedded.servers import (
    MongodProcess,
    NatsServerProcess,
    start_mongod,
    start_nats_server,
)

STREAM = "bench"

TOKENS = "cs_resume_tokens"

MNC_SERVE = (sys.executable, "-m", "mnc", "serve")

_DATABASE = "bench"
_DUPLICATE_WINDOW_S = 120
"""The default of nats-server."""
_OPLOG_MB = 4096
"""Large enough for everything that a bench writes."""


class Servers:
    """A mongod, a nats-server, and connectors."""

    def __init__(
        self, mongod: MongodProcess, nats_server: NatsServerProcess, *, folder: Path
    ) -> None:
        self.mongod = mongod
        self.nats_server = nats_server
        self.client = MongoClient[dict[str, Any]](mongod.uri)
        self.connectors: list[ConnectorProcess] = []
        """All connectors in the order of their start."""
        self.folder = folder
        """A temporary folder for logs and Raft state."""
        self.environment: Mapping[str, str] = {}
        """Further variables for the next connectors, which may select another version of mnc."""
        self.retention = CHECKLIST
        """The retention of the next streams, whether a connector or the bench creates them."""

    @property
    def database(self) -> Database[dict[str, Any]]:
        """The watched database."""
        return self.client[_DATABASE]

    @property
    def uri(self) -> str:
        """The connection string with the watched database."""
        return self.mongod.database_uri(_DATABASE)

    def settings(self, collections: Sequence[str]) -> dict[str, str]:
        """Return the settings for a connector."""
        return {
            "MONGO_URI": self.uri,
            "MONGO_WATCH_COLLECTIONS": ",".join(collections),
            "NATS_SERVER_URL": self.nats_server.url,
            "NATS_STREAM_NAME": STREAM,
            "MONGO_RESUME_TOKENS_COLLECTION": TOKENS,
            **self.retention.settings,
            **self.environment,
        }

    def start(
        self,
        collections: Sequence[str],
        *,
        command: Sequence[str] = MNC_SERVE,
        **settings: str,
    ) -> ConnectorProcess:
        """Start a connector with additional `settings`."""
        connector = ConnectorProcess(
            {**self.settings(collections), **settings},
            log_path=self.folder / f"connector-{len(self.connectors)}.log",
            command=command,
        )
        self.connectors.append(connector)
        return connector

    def start_instances(self, collections: Sequence[str], count: int) -> Sequence[ConnectorProcess]:
        """Start `count` instances. They keep their disks when they are started again."""
        if count == 1:
            return [self.start(collections)]
        return [
            self.start(
                collections,
                RAFT_CLUSTER_SIZE=str(count),
                RAFT_CLUSTER_NAME="bench",
                RAFT_NODE_NAME=f"mnc-{number}",
                RAFT_LOG_PATH=str(self.folder / f"raft-{number}"),
            )
            for number in range(count)
        ]

    def cpu_meter(self, *instances: ConnectorProcess) -> CpuMeter:
        """Return a meter for the CPU of a connector and of each server."""
        return CpuMeter(
            {
                "connector": [instance.pid for instance in instances],
                "mongod": [self.mongod.pid],
                "nats-server": [self.nats_server.pid],
            }
        )

    @contextmanager
    def bystanders(self, collection: str, *, stream: str = STREAM) -> Iterator[None]:
        """Run a worker, a stopped consumer and a lagging one. The collection must have a marker."""
        with Bystanders(self.nats_server.url, stream, collection, folder=self.folder) as bystanders:
            bystanders.wait_ready()
            yield

    def create_stream(self) -> None:
        """Create the stream."""
        ask_jetstream(
            self.nats_server.url,
            f"STREAM.CREATE.{STREAM}",
            {
                "name": STREAM,
                "subjects": [f"{STREAM}.*.*.*"],
                "discard": "new",
                **self.retention.stream_fields,
            },
        )

    def restart_nats_server(self) -> None:
        """Start the stopped nats-server again, on its port and its data."""
        self.nats_server = start_nats_server(self.nats_server.data_dir, port=self.nats_server.port)

    def close(self) -> None:
        """Kill all processes."""
        for connector in self.connectors:
            connector.kill()
        self.client.close()
        self.nats_server.kill()
        self.mongod.kill()


@contextmanager
def fresh_servers(*, nats_config: str = "", mongod_args: Sequence[str] = ()) -> Iterator[Servers]:
    """Run servers with temporary folders. `nats_config` is the configuration of nats-server."""
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="mnc-bench-")))
        mongod = start_mongod(folder / "mongod", oplog_size_mb=_OPLOG_MB, extra_args=mongod_args)
        cleanup.callback(mongod.kill)
        nats_server = start_nats_server(folder / "nats", extra_config=nats_config)
        cleanup.callback(nats_server.kill)
        servers = Servers(mongod, nats_server, folder=folder)
        cleanup.callback(servers.close)
        yield servers


class ReplicatedServers(Servers):
    """A mongod and a NATS cluster of three servers, which connectors reach through a delay.

    The NATS servers are not delayed among themselves, and neither are the bench's own clients.
    """

    def __init__(
        self, mongod: MongodProcess, cluster: NatsCluster, *, ports: Sequence[int], folder: Path
    ) -> None:
        """`ports` are the delayed ports of the mongod and of the first NATS server."""
        super().__init__(mongod, cluster.server(NODES[0]), folder=folder)
        self.cluster = cluster
        mongo_port, nats_port = ports
        self.distant_uri = f"mongodb://127.0.0.1:{mongo_port}/{_DATABASE}?directConnection=true"
        self._distant_nats_url = f"nats://127.0.0.1:{nats_port}"

    def settings(self, collections: Sequence[str]) -> dict[str, str]:
        """Return the settings for a connector."""
        return super().settings(collections) | {
            "MONGO_URI": self.distant_uri,
            "NATS_SERVER_URL": self._distant_nats_url,
        }

    def cpu_meter(self, *instances: ConnectorProcess) -> CpuMeter:
        """Return a meter for the CPU of a connector, the mongod, and all NATS servers together."""
        return CpuMeter(
            {
                "connector": [instance.pid for instance in instances],
                "mongod": [self.mongod.pid],
                "nats-server": [self.cluster.server(name).pid for name in NODES],
            }
        )

    def create_replicated_stream(self, stream: str) -> None:
        """Create a stream, led by the server that connectors use, so that all runs are alike."""
        create_stream(
            self.nats_server.url,
            stream,
            duplicate_window_s=_DUPLICATE_WINDOW_S,
            replicas=len(NODES),
            retention=self.retention,
        )
        self.cluster.wait_replicated(stream)
        self.cluster.lead(stream, NODES[0])

    def delete_stream(self, stream: str) -> None:
        """Delete a stream, so that the next run doesn't pay for its memory."""
        ask_jetstream(self.nats_server.url, f"STREAM.DELETE.{stream}")


@contextmanager
def replicated_servers(
    *, round_trip_s: float, nats_program: Path | None = None
) -> Iterator[ReplicatedServers]:
    """Run servers with temporary folders. `nats_program` replaces the embedded nats-server."""
    with ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="mnc-bench-")))
        mongod = start_mongod(folder / "mongod", oplog_size_mb=_OPLOG_MB)
        cleanup.callback(mongod.kill)

        def start_node(
            data_dir: Path | None = None, *, port: int = 0, extra_config: str, **_: object
        ) -> NatsServerProcess:
            data_dir = data_dir or Path(tempfile.mkdtemp(prefix="nats-", dir=folder))
            node = start_nats_server(
                data_dir, port=port, extra_config=extra_config, program=nats_program
            )
            cleanup.callback(node.kill)
            return node

        cluster = NatsCluster(start_node)
        ports = [
            cleanup.enter_context(distant_port(server.port, round_trip_s=round_trip_s))
            for server in (mongod, cluster.server(NODES[0]))
        ]
        servers = ReplicatedServers(mongod, cluster, ports=ports, folder=folder)
        cleanup.callback(servers.close)
        yield servers
