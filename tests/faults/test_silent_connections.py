"""A gateway silently drops each connection of a running system in turn; nothing is restarted.

MongoDB's connections are pooled, so there the gateway drops one for each kind of request that it
sees. A new connection or request is covered without a change to this file.
"""

import re
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.injection.gateway import Gateway, MongoKinds
from tests.injection.proxy import mongo_uri, nats_url
from tests.support.jetstream import ask_jetstream
from tests.support.sinks import CLIENT_PATH, SINK
from tests.support.soak import NIGHTLY
from tests.support.waiting import wait_until

_RESUME_S = 60

_QUICK_SINK = """
from mnc_postgres import command, liveness, nats_connection, pool
liveness._SILENCE_S = nats_connection._PING_S = pool._PING_S = 1
command.main()
"""

_CAPTURE = "getMore $changeStream $match"
_DISCOVERY = "getMore $changeStream $match $project"
_OPLOG_PROBE = "aggregate $changeStream $project"


class _System:
    """A connector, a sink and any consumers, with a gateway in front of each of their servers."""

    def __init__(self, world, stack):
        self.world, self.deployment, self._stack = world, world.deployment, stack
        self.gateways, self.consumers, self.subjects = {}, [], []

    def gateway(self, name, server, *kind_of):
        self.gateways[name] = self._stack.enter_context(Gateway(server.port, *kind_of))
        return self.gateways[name]

    def stored(self):
        stream = self.deployment.stream
        wanted = {"subjects_filter": f"{stream}.*.insert.>"}
        info = ask_jetstream(self.deployment.nats_url, f"STREAM.INFO.{stream}", wanted)
        return info["state"].get("subjects", {})

    def work(self):
        """Write to a known and to a new collection, and wait until everybody has the changes."""
        key = f"n{len(self.subjects):04}"
        # A new collection reopens the change stream, which would hide a silent `getMore`.
        for name, id_ in ("users", f"first{len(self.subjects)}"), ("users", key), (key, key):
            self.deployment.db[name].insert_one({"_id": id_})
            self.subjects.append(f"{self.deployment.stream}.{name}.insert.{id_}")
            _wait(lambda: self.subjects[-1] in self.stored(), "the event")
        self.world.wait_until_equal()
        _wait(lambda: all(key in it.said for it in self.consumers), "the consumers")

    def recover(self, name, kind, since_s):
        flow = self.gateways[name].forgotten[kind]
        _wait(lambda: not flow.is_open, f"{name} to close the connection of {kind}")
        self.work()
        took_s = time.monotonic() - since_s
        sys.stdout.write(f"{name}, {kind}: {took_s:.0f} s\n")
        return took_s

    def forget_each_connection(self, name):
        """Yield how long each recovery took."""
        gateway = self.gateways[name]
        assert gateway.open_flows
        for number, flow in enumerate(gateway.open_flows):
            flow.is_forgotten, gateway.forgotten[number], since_s = True, flow, time.monotonic()
            self.work()
            yield self.recover(name, number, since_s)

    def forget_each_kind(self, name, is_chosen):
        """Yield how long each recovery took, until the work shows no further kind of request."""
        gateway, calm_rounds = self.gateways[name], 0
        while calm_rounds < 3 or not gateway.forgotten.keys() >= {_CAPTURE, _DISCOVERY}:
            before, since_s = {*gateway.forgotten}, time.monotonic()
            gateway.forget_next(lambda kind: kind not in gateway.forgotten and is_chosen(kind))
            self.work()
            gateway.forget_next(None)
            calm_rounds += 1
            for kind in gateway.forgotten.keys() - before:
                calm_rounds = 0
                yield self.recover(name, kind, since_s)

    def cursors(self):
        of_connector = {"cursor.tailable": True, "ns": {"$regex": f"^{self.deployment.database}"}}
        pipeline = [
            {"$currentOp": {"idleCursors": True, "localOps": True}},
            {"$match": of_connector},
        ]
        return {it["cursor"]["cursorId"] for it in self.deployment.client.admin.aggregate(pipeline)}


def _wait(condition, what):
    return wait_until(condition, timeout_s=2 * _RESUME_S, what=what)


def _count(process, folder):
    return len(list(Path(f"/proc/{process.pid}/{folder}").iterdir()))


def _from_manual(page, port, stream):
    text = (Path(__file__).parents[2] / "docs" / page).read_text()
    program = re.search(r"```python\n(.*?)```", text, re.DOTALL)[1]
    program = program.replace(":4222", f":{port}").replace('"cs', f'"{stream}')
    program = program.replace('"from_now": True', '"from_now": False')
    # The example expects change events, and the sink's stream has plain documents.
    event = '{"operationType": "insert", "documentKey": message.subject}'
    return [sys.executable, "-B", "-c", program.replace("json.loads(message.data)", event)]


@pytest.mark.parametrize(
    "is_quick",
    [
        pytest.param(True, marks=pytest.mark.short_timers("silences", "retries"), id="quick"),
        pytest.param(False, marks=NIGHTLY, id="production timers"),
    ],
)
def test_mnc_and_the_postgres_sink_recover_from_silently_dropped_connections(
    *, make_world, mongod, nats_server, postgres, start_process, is_quick
):
    """A proxy blackholes the connections to MongoDB, NATS and Postgres, one at a time.

    Each program must notice the silence and reconnect. The long variant of this test also covers
    the manual's example consumers, and MongoDB requests other than change streams.
    """
    world = make_world(collections=(), MONGO_WATCH_COLLECTIONS="users,movies,n*")
    with ExitStack() as stack:
        system, deployment = _System(world, stack), world.deployment
        to_mongo = system.gateway("mnc to MongoDB", mongod, MongoKinds())
        to_mongo.forget_next(lambda kind: kind == _OPLOG_PROBE)  # the next one comes much later
        started_at_s = time.monotonic()
        connector = deployment.start_ready(
            MONGO_URI=mongo_uri(to_mongo.port, deployment.database),
            NATS_SERVER_URL=nats_url(system.gateway("mnc to NATS", nats_server).port),
        )
        port = system.gateway("sink to Postgres", postgres).port
        env = {
            "POSTGRES_URL": world.env["POSTGRES_URL"].replace(f":{postgres.port}", f":{port}"),
            "NATS_SERVER_URL": nats_url(system.gateway("sink to NATS", nats_server).port),
        }
        program = (sys.executable, "-B", "-c", _QUICK_SINK) if is_quick else SINK
        sink = start_process([*program, "users", "movies"], world.env | env)
        for page in () if is_quick else ("nats-consumers.md", "workers.md"):
            program = _from_manual(page, system.gateway(page, nats_server).port, deployment.stream)
            system.consumers.append(start_process(program, CLIENT_PATH))
        _wait(lambda: to_mongo.forgotten, "the probe of the oplog")
        times_s = [system.recover("mnc to MongoDB", _OPLOG_PROBE, started_at_s)]
        threads, sink_files = _count(connector, "task"), _count(sink, "fd")

        times_s += system.forget_each_kind(
            "mnc to MongoDB", lambda kind: not is_quick or "$changeStream" in kind
        )
        for name in list(system.gateways)[1:]:
            times_s += system.forget_each_connection(name)

        assert is_quick or max(times_s) < _RESUME_S
        assert system.stored() == dict.fromkeys(system.subjects, 1)
        assert f"Postgres at 127.0.0.1:{port} doesn't answer" in sink.said
        assert re.search(r"NATS at \S+ doesn't answer", sink.said)
        _wait(lambda: len(system.cursors()) == 2, "only the cursors of capture and discovery")
        # Idle threads are kept for reuse, so their number varies a little.
        _wait(lambda: _count(connector, "task") <= threads + 3, "the connector's threads to end")
        _wait(lambda: _count(sink, "fd") <= sink_files, "the sink's sockets to be closed")
        for gateway in system.gateways.values():
            for flow in gateway.open_flows:
                flow.is_forgotten = True
        sink.signal(signal.SIGTERM)
        assert connector.terminate() == 0
        assert sink.exit_code() == 0
