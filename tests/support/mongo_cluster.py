"""A replica set of three mongods, behind proxies that only the connector uses.

The nodes and the tests' clients use the nodes' real addresses. The connector connects by TLS under
another host name, for which the nodes advertise the proxies' addresses (MongoDB's split horizons).
So a fault of a proxy affects only the connector: no node notices it, and there is no election.
"""

from contextlib import ExitStack, contextmanager, suppress
from shutil import rmtree
from typing import Any

from pymongo import MongoClient
from pymongo.errors import PyMongoError
from tests.injection.processes import freeze, thaw
from tests.injection.proxy import threaded
from tests.support.credentials import Authority
from tests.support.servers import FAIL_POINTS, RELEASE, start_mongod_alone
from tests.support.waiting import wait_until

NODES = ("n1", "n2", "n3")

_HOST = "127.0.0.1"
_OUTSIDE = "localhost"
_SET_NAME = "mnc"

_ELECT_S = 60.0
"""An election takes two seconds, on a busy machine many more."""

_SETTINGS = {
    "electionTimeoutMillis": 2000,
    "heartbeatIntervalMillis": 500,
    "chainingAllowed": False,  # or a secondary that gets no writes would withhold them from another
}

_STOP_REPLICATION = "stopReplProducer"
"""MongoDB's fail point that keeps a secondary from fetching what the primary has."""

_WAIT_MS = 20_000

_SMALL = ("--oplogSize", "64")

Document = dict[str, Any]


class MongoCluster:
    """Three nodes that keep their names, ports and data; made by `mongo_cluster`."""

    def __init__(self, folder, cleanup, *, release):
        authority = Authority(folder / "authority")
        certificate = authority.issue(_OUTSIDE).in_one_file()
        self._args = (
            *("--replSet", _SET_NAME, *_SMALL, *FAIL_POINTS),
            # Otherwise a secondary waits for 15 s at shutdown, so that drivers can leave it.
            *("--setParameter", "shutdownTimeoutMillisForSignaledShutdown=0"),
            *("--tlsMode", "allowTLS", "--tlsCertificateKeyFile", str(certificate)),
            *("--tlsCAFile", str(authority.path), "--tlsAllowConnectionsWithoutCertificates"),
        )
        self._ca = authority.path
        self._servers = {}
        self._releases = dict.fromkeys(NODES, release)
        cleanup.callback(self._kill_all)
        for name in NODES:
            self._servers[name] = self._start(name, folder / name)
        self.links = {
            name: cleanup.enter_context(threaded(self._servers[name].port)) for name in NODES
        }
        """The connector's proxies to the nodes."""
        self._away = set()
        self._initiate()
        self.wait_whole()

    @property
    def uri(self):
        """The tests' own connection string, which gives up quickly on unavailable nodes."""
        hosts = ",".join(f"{_HOST}:{server.port}" for server in self._servers.values())
        patience = "heartbeatFrequencyMS=1000&connectTimeoutMS=3000&serverSelectionTimeoutMS=60000"
        return f"mongodb://{hosts}/?replicaSet={_SET_NAME}&{patience}"

    def outside_uri(self, database, *, reading="readPreference=primary"):
        """Return the connection string for the connector, with a read preference."""
        hosts = ",".join(f"{_OUTSIDE}:{link.port}" for link in self.links.values())
        # Typical options of an application; the connector overrides concerns and timeouts.
        others = f"{reading}&readConcernLevel=local&timeoutMS=100&socketTimeoutMS=100&w=1"
        options = f"replicaSet={_SET_NAME}&tls=true&tlsCAFile={self._ca}&{others}"
        return f"mongodb://{hosts}/{database}?{options}"

    def primary(self):
        """Wait until a running node is the primary, and return its name."""
        return wait_until(self._primary, timeout_s=_ELECT_S, what="a primary")

    def secondaries(self):
        primary = self.primary()
        return [name for name in NODES if name != primary]

    def wait_whole(self):
        """Wait until every node has caught up with the primary, so that any one may fail."""

        def is_whole():
            with self.connected(self.primary()) as client:
                members = client.admin.command("replSetGetStatus")["members"]
            newest = max(member["optime"]["ts"] for member in members if "optime" in member)
            return all(
                member["stateStr"] in {"PRIMARY", "SECONDARY"}
                and newest.time - member["optime"]["ts"].time <= 1
                for member in members
            )

        def asked():
            try:
                return is_whole()
            except PyMongoError:
                return False

        wait_until(asked, timeout_s=_ELECT_S, what="the replica set to be whole")

    def configure(self, name, **settings):
        with self.connected(self.primary()) as client:
            config = client.admin.command("replSetGetConfig")["config"]
            config["members"][NODES.index(name)] |= settings
            config["version"] += 1
            client.admin.command("replSetReconfig", config)

    def set_compatibility(self, release):
        """Set the feature compatibility version, after an upgrade or before a downgrade."""
        command = {"setFeatureCompatibilityVersion": release}
        if release != "6.0":
            command["confirm"] = True
        with MongoClient(self.uri) as client:
            client.admin.command(command)

    # --- faults -----------------------------------------------------------------------------------

    def step_down(self):
        """Make the primary step down, and not stand for election for some seconds."""

        def has_stepped_down():
            with self.connected(self.primary()) as client:
                try:
                    client.admin.command({"replSetStepDown": 3, "secondaryCatchUpPeriodSecs": 2})
                except PyMongoError:  # no secondary caught up in time, or none is electable yet
                    return False
            return True

        wait_until(has_stepped_down, timeout_s=_ELECT_S, what="the primary to step down")

    def step_up(self, name):
        def is_elected():
            with suppress(PyMongoError), self.connected(name) as client:  # it may have to catch up
                client.admin.command("replSetStepUp")
            return self.primary() == name

        wait_until(is_elected, timeout_s=_ELECT_S, what=f"{name} to be elected")

    def kill(self, name):
        self._away.add(name)
        self._servers[name].kill()

    def upgrade(self, name, release):
        self._away.add(name)
        self._servers[name].stop(timeout_s=_ELECT_S)
        self._releases[name] = release
        self.come_back(name)

    @contextmanager
    def syncing_anew(self, name):
        """Erase a node's data. It completes an initial sync after this block."""
        hang = "initialSyncHangBeforeCopyingDatabases"
        self.kill(name)
        server = self._servers[name]
        rmtree(server.data_dir / "db")
        paused = ("--setParameter", f"failpoint.{hang}={{mode: 'alwaysOn'}}")
        self._servers[name] = self._start(name, server.data_dir, *paused, port=server.port)
        with self.connected(name) as client:
            begun = {"waitForFailPoint": hang, "timesEntered": 1, "maxTimeMS": _WAIT_MS}
            client.admin.command(begun)
            yield
            client.admin.command({"configureFailPoint": hang, "mode": "off"})
        self._away.discard(name)
        self.wait_whole()

    def freeze(self, name):
        self._away.add(name)
        freeze(self._servers[name])

    def come_back(self, name):
        """Start a node that was killed, or resume a frozen one."""
        server = self._servers[name]
        if server.is_alive:
            thaw(server)
        else:
            self._servers[name] = self._start(name, server.data_dir, port=server.port)
        self._away.discard(name)

    @contextmanager
    def replication_stopped(self, *names):
        """Stop replication to these secondaries, or to all. They keep voting."""
        with ExitStack() as clients:
            secondaries = [
                clients.enter_context(self.connected(name)) for name in names or self.secondaries()
            ]
            for client in secondaries:
                _set_fail_point(client, "alwaysOn")
            try:
                for client in secondaries:
                    client.admin.command(
                        {
                            "waitForFailPoint": _STOP_REPLICATION,
                            "timesEntered": 1,
                            "maxTimeMS": _WAIT_MS,
                        }
                    )
                yield
            finally:
                for client in secondaries:
                    _set_fail_point(client, "off")

    # --- what is asked ----------------------------------------------------------------------------

    def read_member(self, database):
        """Return the running node whose change stream of the database was read last.

        A node that was frozen keeps the cursor of a reader that has left it. A cursor that becomes
        idle while a node lists its cursors is in neither list, so the search is repeated.
        """
        return wait_until(
            lambda: self._last_read(database), timeout_s=_ELECT_S, what="a change stream"
        )

    @contextmanager
    def connected(self, name):
        """Connect directly to one node, whatever its role in the replica set."""
        with MongoClient(
            _HOST,
            self._servers[name].port,
            directConnection=True,
            serverSelectionTimeoutMS=2000,
            socketTimeoutMS=_WAIT_MS,
        ) as client:
            yield client

    def _start(self, name, data_dir, *args, port=0):
        release = self._releases[name]
        return start_mongod_alone(data_dir, *self._args, *args, port=port, release=release)

    def _kill_all(self):
        for server in self._servers.values():
            server.kill()

    def _primary(self):
        for name in NODES:
            if name in self._away:
                continue
            try:
                with self.connected(name) as client:
                    if client.admin.command("hello")["isWritablePrimary"]:
                        return name
            except PyMongoError:
                continue
        return ""

    def _last_read(self, database):
        """Return the node for `read_member`; nothing if there is none, or a node doesn't answer."""
        cursors = {"$currentOp": {"allUsers": True, "idleCursors": True}}
        streams = {"ns": {"$regex": rf"^{database}\.\$cmd"}, "cursor.tailable": True}
        read_at = {}
        for name in set(NODES) - self._away:
            try:
                with self.connected(name) as client:
                    for found in client.admin.aggregate([cursors, {"$match": streams}]):
                        read_at[found["cursor"]["lastAccessDate"]] = name
            except PyMongoError:
                return ""
        return read_at[max(read_at)] if read_at else ""

    def _initiate(self):
        members = [
            {
                "_id": number,
                "host": f"{_HOST}:{self._servers[name].port}",
                "horizons": {"outside": f"{_OUTSIDE}:{self.links[name].port}"},
            }
            for number, name in enumerate(NODES)
        ]
        config = {"_id": _SET_NAME, "members": members, "settings": _SETTINGS}
        with self.connected(NODES[0]) as client:
            client.admin.command("replSetInitiate", config)


@contextmanager
def mongo_cluster(folder, *, release=RELEASE):
    """Run three nodes, whose data is in `folder`."""
    folder.mkdir()
    with ExitStack() as cleanup:
        yield MongoCluster(folder, cleanup, release=release)


def _set_fail_point(client, mode):
    client.admin.command({"configureFailPoint": _STOP_REPLICATION, "mode": mode})
