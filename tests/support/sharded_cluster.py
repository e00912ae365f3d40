"""A sharded cluster: two shards, a config server and a `mongos`."""

import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from bson.max_key import MaxKey
from bson.min_key import MinKey
from pymongo import MongoClient
from tests.support.servers import FAIL_POINTS, RELEASE, mongodb_program, start_mongod_alone
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import ServerProcess, free_port, start_mongod

_HOST = "127.0.0.1"
_NAMES = ("shard1", "shard2")

_START_S = 60.0
_DRAIN_S = 120.0
"""The balancer moves the documents of a removed shard, one range every few seconds."""

_SHARD = (
    "--shardsvr",
    # Otherwise documents couldn't return to a shard for a quarter of an hour.
    *("--setParameter", "orphanCleanupDelaySecs=0"),
)


class Shard:
    def __init__(self, name, start, cluster):
        """`start` starts the mongod on the same port and data each time."""
        self.name = name
        self._start = start
        self._cluster = cluster
        self.server = start()

    def kill(self):
        self.server.kill()

    def restart(self):
        """Restart the mongod after `kill`. Call it in the main thread."""
        self.server = self._start()
        # This contacts all shards and renews broken connections; some writes aren't retried.
        self._cluster.admin.command("listDatabases")


class ShardedCluster:
    """Two shards. Collections are on one of them until a test shards or moves them.

    Nobody else may write to what a method moves. Use it in the main thread, as all servers.
    """

    def __init__(
        self, folder, *, release=RELEASE, port=0, noop_s=1, oplog_size_mb=64, extra_args=()
    ):
        """Start the servers, with their data in `folder`; `extra_args` are for each shard.

        A shard without writes delays all events for up to `noop_s` seconds.
        """
        self.data_dir = folder
        is_new = not (folder / "config").exists()
        ports = _ports(folder, port)
        # Events wait for the config server, too, which reports new shards.
        noops = ("--setParameter", f"periodicNoopIntervalSecs={noop_s}")

        def start(name):
            return start_mongod(
                folder / name,
                port=ports[name],
                repl_set=name,
                oplog_size_mb=oplog_size_mb,
                program=mongodb_program(release),
                extra_args=(*FAIL_POINTS, *_SHARD, *noops, *extra_args),
            )

        self.port = ports["mongos"]
        self._client = MongoClient(self.uri, connect=False)
        # A server exits with the thread that has started it.
        self._threads = ThreadPoolExecutor(len(_NAMES))
        starting = [
            self._threads.submit(Shard, name, partial(start, name), self._client) for name in _NAMES
        ]
        self._config_server = _start_config_server(
            folder / "config", ports["config"], *noops, release=release
        )
        self._start_mongos = partial(
            _start_mongos, mongodb_program(release, "mongos"), config_port=ports["config"]
        )
        self._routers = [self._start_mongos(folder, self.port)]
        self.shards = [shard.result() for shard in starting]
        """Includes the shards that a test has removed."""
        self._keys = {}
        """The shard keys of collections."""
        for shard in self.shards if is_new else ():
            address = f"{shard.name}/{_HOST}:{shard.server.port}"
            self._client.admin.command("addShard", address, name=shard.name)

    @property
    def uri(self):
        """The connection string, without a database."""
        return self.database_uri("")

    def database_uri(self, database):
        return f"mongodb://{_HOST}:{self.port}/{database}?retryWrites=true"

    @property
    def pid(self):
        """The process of the first shard, which a test may freeze."""
        return self.shards[0].server.pid

    def shard_collection(self, name, *, key, split):
        """Shard an empty collection: keys below `split` on the first shard, others on the last."""
        self._client.admin.command("shardCollection", name, key={key: 1})
        primary = self._primary_of(name.partition(".")[0])
        for shard, begin, end in (
            (self.shards[0], MinKey(), split),
            (self.shards[-1], split, MaxKey()),
        ):
            if shard.name != primary:  # which starts with all ranges
                bounds = {"min": {key: begin}, "max": {key: end}}
                self._client.admin.command("moveRange", name, toShard=shard.name, **bounds)
        self._keys[name] = key

    def move_document(self, name, document_id, key, *, is_delete_last=None):
        """Change the shard key so that the document has to move.

        That is a `delete` and an `insert` at two times, in any order (SERVER-95461). None lets
        MongoDB choose.
        """
        database, _, collection = name.partition(".")
        documents = self._client[database][collection]
        field = self._keys[name]
        document = documents.find_one({"_id": document_id})
        before, after = {"_id": document_id, field: document[field]}, {**document, field: key}
        if is_delete_last is None:
            assert documents.update_one(before, {"$set": {field: key}}).modified_count == 1
        elif is_delete_last:
            documents.insert_one(after)
            documents.delete_one(before)
        else:
            documents.delete_one(before)
            documents.insert_one(after)

    def move_primary(self, database):
        primary = self._primary_of(database)
        target = next(shard.name for shard in self.shards if shard.name != primary)
        self._client.admin.command("movePrimary", database, to=target)

    def remove_shard(self):
        """Remove the last shard, after its documents have moved to the first one."""
        last = self.shards[-1]

        def is_removed():
            # The shard may have drained already, so even the first `removeShard` can complete the
            # removal. A further one would fail with ShardNotFound.
            reply = self._client.admin.command("removeShard", last.name)
            for database in self._client.config.databases.find({"primary": last.name}):
                self.move_primary(database["_id"])
            return reply["state"] == "completed"

        wait_until(is_removed, timeout_s=_DRAIN_S, what=f"{last.name} to be removed")
        return last

    def add_router(self):
        """Start another `mongos`, and return the port that it has for a load balancer."""
        port = free_port()
        folder = self.data_dir / f"mongos-{port}"
        folder.mkdir()
        options = ("--setParameter", f"loadBalancerPort={port}")
        self._routers.append(self._start_mongos(folder, free_port(), *options))
        return port

    def stop(self):
        self.kill()

    def kill(self):
        self._client.close()
        for router in self._routers:
            router.kill()
        for shard in self.shards:
            shard.kill()
        self._config_server.kill()
        self._threads.shutdown()

    def _primary_of(self, database):
        """Return the name of the shard with the unsharded collections of a database."""
        found = self._client.config.databases.find_one({"_id": database})
        assert found is not None, f"there is no database {database}"
        return found["primary"]


def _start_config_server(data_dir, port, *args, release):
    """Start the config server of a cluster, and return when it accepts writes."""
    is_new = not data_dir.exists()
    args = ("--configsvr", "--replSet", "config", *FAIL_POINTS, *args)
    server = start_mongod_alone(data_dir, *args, port=port, release=release)
    with MongoClient(_HOST, port, directConnection=True) as client:
        if is_new:
            members = [{"_id": 0, "host": f"{_HOST}:{port}"}]
            config = {"_id": "config", "configsvr": True, "members": members}
            client.admin.command("replSetInitiate", config)
        server.wait_until(
            lambda: client.admin.command("hello")["isWritablePrimary"], timeout_s=_START_S
        )
    return server


def _start_mongos(program, folder, port, *args, config_port):
    server = ServerProcess(
        "mongos",
        [
            program,
            *("--configdb", f"config/{_HOST}:{config_port}"),
            *("--bind_ip", _HOST, "--port", str(port), "--nounixsocket"),
            *FAIL_POINTS,
            *args,
        ],
        port=port,
        data_dir=folder,
    )
    server.wait_until(lambda: server.has_logged('"Waiting for connections"'), timeout_s=_START_S)
    return server


def _ports(folder, port):
    """Return the servers' ports, which stay the same, as shards are known by their addresses."""
    noted = folder / "ports.json"
    if not noted.exists():
        folder.mkdir(parents=True, exist_ok=True)
        ports = {name: free_port() for name in ("config", *_NAMES)}
        noted.write_text(json.dumps({**ports, "mongos": port or free_port()}))
    return json.loads(noted.read_text())
