"""A cluster of three nats-servers with a replicated stream."""

import os
import shutil
from unittest import mock

from tests.injection.processes import freeze, thaw
from tests.support.checklist import CHECKLIST
from tests.support.deployment import DUPLICATE_WINDOW_S
from tests.support.jetstream import ask_jetstream, create_stream
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port

NODES = ("n1", "n2", "n3")

_START_S = 30.0
_ELECT_S = 20.0
"""An election takes a few seconds, on a busy machine more."""

# The nodes don't advertise each other, so that clients keep using their proxies.
_CONFIG = """
server_name: {name}
server_tags: ["{name}"]
cluster: {{
  name: mnc, listen: "127.0.0.1:{port}", no_advertise: true
  routes: [{routes}]
}}
"""

_ONE_THREAD = {"GOMAXPROCS": "1"}
"""For nats-server 2.10. Its goroutine that sends Raft messages may run before `setSystemAccount`
has stored the account, and then drops them all until a restart. With one thread, it runs later."""

_UNAVAILABLE = 10008
"""JetStream's error code while the cluster has no metadata leader."""


class NatsCluster:
    """Three nodes that keep their names, ports and data. Requests go to the running ones."""

    def __init__(self, start, *, versions=(None, None, None), extra_config="", waits=True, late=()):
        """`versions` are those of the nodes, each as for `start`. All get `extra_config`.

        Without `waits`, JetStream may not be ready yet. Waiting needs a login without a JWT.
        The nodes in `late` only start at `join`.
        """
        self._start = start
        self._versions = dict(zip(NODES, versions, strict=True))
        ports = {name: free_port() for name in NODES}

        def routes(name):
            # The first election waits for as many nodes as there are routes.
            listed = (ports[it] for it in NODES if not (late and it == name))
            return ", ".join(f'"nats://127.0.0.1:{port}"' for port in listed)

        self._configs = {
            name: _CONFIG.format(name=name, port=port, routes=routes(name)) + extra_config
            for name, port in ports.items()
        }
        self._servers = {name: self._start_node(name) for name in NODES if name not in late}
        self._away = set(late)
        if waits:
            self._wait_serving()

    @property
    def url(self):
        """The URLs of all nodes, for clients."""
        return ",".join(server.url for server in self._servers.values())

    def server(self, name):
        return self._servers[name]

    def followers(self, stream):
        leader = self.leader(stream)
        return [name for name in NODES if name != leader]

    def leader(self, stream):
        """Wait until a stream has a leader that answers, and return its name."""
        return wait_until(
            lambda: self._leader(stream), timeout_s=_ELECT_S, what=f"a leader of {stream}"
        )

    def wait_replicated(self, stream):
        """Wait until every node has caught up with the leader, so that any two may fail in turn.

        This also waits for JetStream's meta leader, without which requests are dropped.
        """
        wait_until(
            lambda: self._behind(stream) == [],
            timeout_s=_START_S,
            what=f"the replicas of {stream}",
        )
        wait_until(
            lambda: "streams" in self._ask("STREAM.NAMES"),
            timeout_s=_ELECT_S,
            what="JetStream's own leader",
        )

    def replace_lost(self, stream):
        """Like `wait_replicated`, but restart a node that takes too long with an empty disk.

        A 2.11 node that was killed twice may forget that it has a replica of a stream: it removes
        the stream as orphaned, even after a restart. A 2.10 node may stop following the leader when
        leadership moves between newer nodes.
        """
        try:
            self.wait_replicated(stream)
        except AssertionError:
            for name in self._behind(stream) or ():
                print(f"{name} has lost {stream}")  # noqa: T201 - shown with a failure
                self.stop(name)
                shutil.rmtree(self._servers[name].data_dir)
                self.come_back(name)
            self.wait_replicated(stream)

    def unacknowledged(self, stream, consumer):
        """Count a consumer's unacknowledged messages; None while it has no leader."""
        return self._ask(f"CONSUMER.INFO.{stream}.{consumer}").get("num_ack_pending")

    def step_down(self, stream, *, to=None):
        body = None if to is None else {"placement": {"preferred": to}}
        wait_until(
            lambda: self._ask(f"STREAM.LEADER.STEPDOWN.{stream}", body).get("success"),
            timeout_s=_ELECT_S,
            what=f"the leader of {stream} to step down",
        )

    def lead(self, stream, name):
        def leads():
            if self.leader(stream) == name:
                return True
            self.step_down(stream, to=name)
            return False

        wait_until(leads, timeout_s=_ELECT_S, what=f"{name} to lead {stream}")

    def move(self, stream, *, to):
        """Place a stream with one replica on the node of this name, and wait until it is there."""
        self._update(stream, placement={"tags": [to]})

        def has_moved():
            info = self._cluster_info(stream)
            return info.get("leader") == to and "raft_group" not in info

        wait_until(has_moved, timeout_s=_START_S, what=f"{stream} to move to {to}")

    def scale(self, stream, *, replicas):
        self._update(stream, num_replicas=replicas)

        def has_scaled():
            info = self._cluster_info(stream)
            others = info.get("replicas", ())
            return len(others) == replicas - 1 and all(each["current"] for each in others)

        wait_until(has_scaled, timeout_s=_START_S, what=f"{replicas} replicas of {stream}")

    def join(self, name):
        """Start a node that is late."""
        self._servers[name] = self._start_node(name)
        self._away.discard(name)
        self._wait_serving()

    def replace(self, name, *, version):
        """Restart a node with another version of nats-server, as an upgrade does."""
        assert self._servers[name].is_alive, f"{name} has crashed"
        self.stop(name)
        self._versions[name] = version
        self.come_back(name)

    def _start_node(self, name, *data_dir, **options):
        config, version = self._configs[name], self._versions[name]
        with mock.patch.dict(os.environ, _ONE_THREAD if str(version).startswith("2.10.") else {}):
            return self._start(*data_dir, extra_config=config, version=version, **options)

    # --- faults -----------------------------------------------------------------------------------

    def kill(self, name):
        self._away.add(name)
        self._servers[name].kill()

    def stop(self, name):
        """Shut a node down gracefully, so that it hands over its leaderships."""
        self._away.add(name)
        self._servers[name].stop()

    def freeze(self, name):
        self._away.add(name)
        freeze(self._servers[name])

    def lose_writes(self, name, since):
        """Give a node that was killed the disk that it had earlier, as after a power failure."""
        data_dir = self._servers[name].data_dir
        shutil.rmtree(data_dir)
        shutil.copytree(since, data_dir)

    def come_back(self, name):
        """Start a node that was stopped or killed, or resume a frozen one."""
        server = self._servers[name]
        if server.is_alive:
            thaw(server)
        else:
            self._servers[name] = self._start_node(name, server.data_dir, port=server.port)
        self._away.discard(name)

    # --- what is asked ----------------------------------------------------------------------------

    def _wait_serving(self):
        """Wait until JetStream has a leader and knows all nodes, so that it places replicas."""

        def is_serving():
            probe = {"name": "probe", "num_replicas": len(self._servers)}
            answer = self._ask("STREAM.CREATE.probe", probe)
            return "config" in answer and self._ask("STREAM.DELETE.probe").get("success")

        wait_until(is_serving, timeout_s=_START_S, what="the cluster to be there")

    def _leader(self, stream):
        leader = self._cluster_info(stream).get("leader", "")
        return "" if leader in self._away else leader

    def _behind(self, stream):
        """Return the nodes that lag behind the leader; None while there is no leader."""
        replicas = self._cluster_info(stream).get("replicas", ())
        if len(replicas) != len(NODES) - 1:
            return None
        return [each["name"] for each in replicas if not each["current"]]

    def _update(self, stream, **changes):
        """Change a stream's configuration, once the cluster has a metadata leader.

        After a restart, a stream can have a leader and store events seconds before that.
        """

        def is_accepted():
            if not (config := self._ask(f"STREAM.INFO.{stream}").get("config")):
                return False
            answer = self._ask(f"STREAM.UPDATE.{stream}", config | changes)
            assert "error" not in answer or answer["error"]["err_code"] == _UNAVAILABLE, answer
            return "config" in answer

        wait_until(is_accepted, timeout_s=_START_S, what=f"NATS to accept {changes}")

    def _cluster_info(self, stream):
        return self._ask(f"STREAM.INFO.{stream}").get("cluster", {})

    def _ask(self, verb, body=None):
        """Return JetStream's response; empty while there is no leader to answer."""
        there = [self._servers[name].url for name in NODES if name not in self._away]
        try:
            return ask_jetstream(",".join(there), verb, body)
        except OSError:
            return {}


def deploy_replicated(cluster, deploy, *, nats_url=None, duplicate_window_s=DUPLICATE_WINDOW_S):
    """Make a deployment whose stream has three replicas; connectors may use another `nats_url`."""
    deployment = deploy(
        nats_server=cluster,
        make_stream=False,
        NATS_SERVER_URL=nats_url or cluster.url,
        NATS_ACK_TIMEOUT_S="1",
    )
    create_stream(
        cluster.url,
        deployment.stream,
        duplicate_window_s=duplicate_window_s,
        replicas=len(NODES),
        retention=CHECKLIST,
    )
    return deployment
