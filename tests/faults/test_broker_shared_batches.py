"""Faults in the middle of a batch of many collections leave each collection's events exact.

Each transaction changes every collection, so all lanes get an event at the same moment. Before each
fault, the test waits until the `Nats-Batch-Id` of the stored events proves that they share batches.
"""

import random
from collections import defaultdict
from contextlib import ExitStack

import pytest
from tests.injection.faults import Cut, Heal, Trap
from tests.injection.proxy import nats_url, threaded
from tests.support.checklist import CHECKLIST
from tests.support.deployment import DUPLICATE_WINDOW_S
from tests.support.jetstream import create_stream
from tests.support.nats_cluster import NODES, NatsCluster
from tests.support.released import LAST_RELEASE, released_version
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

_COLLECTIONS = tuple(f"c{number}" for number in range(30))

_WAIT_S = 120
"""Enough for an election, a lane's longest backoff, and the isolation of a rejected collection."""

# A lane has one event at a time, so only a shared batch has a ninth message.
_WITHIN_BATCH = Trap(pattern=b"Nats-Batch-Sequence: 9\r\n")
_BEFORE_ACKNOWLEDGEMENT = Trap(pattern=b'"batch":', direction="to_client")


class _OneServer:
    replicas = 1

    def __init__(self, start):
        self._start = start
        self._server = start()
        self.url, self.ports = self._server.url, [self._server.port]

    def crash_and_recover(self, _):
        self._server.kill()
        self._server = self._start(self._server.data_dir, port=self._server.port)


class _ThreeServers:
    replicas = len(NODES)

    def __init__(self, start):
        self._cluster = NatsCluster(start)
        self.url = self._cluster.url
        self.ports = [self._cluster.server(name).port for name in NODES]

    def crash_and_recover(self, stream):
        leader = self._cluster.leader(stream)
        self._cluster.kill(leader)
        self._cluster.come_back(leader)
        self._cluster.replace_lost(stream)


class _Scene:
    """A connector behind a proxy, and an application that writes to all collections."""

    def __init__(self, deploy, servers, link):
        self.servers, self.link = servers, link
        self.deployment = deployment = deploy(
            nats_server=servers,
            collections=_COLLECTIONS,
            make_stream=False,
            NATS_SERVER_URL=nats_url(link.port),
        )
        create_stream(
            servers.url,
            deployment.stream,
            duplicate_window_s=DUPLICATE_WINDOW_S,
            replicas=servers.replicas,
            retention=CHECKLIST,
        )
        for name in _COLLECTIONS:
            deployment.db.create_collection(name)
        self.connector = deployment.start_ready()
        self.events = 0

    def write(self):
        def insert(session):
            for name in _COLLECTIONS:
                self.deployment.db[name].insert_one(
                    {"_id": f"transaction-{self.events}"}, session=session
                )

        with self.deployment.client.start_session() as session:
            session.with_transaction(insert)
        self.events += len(_COLLECTIONS)

    def shared_batches(self):
        collections = defaultdict(set)
        for message in self.deployment.oracle.messages():
            if batch_id := message.headers.get("Nats-Batch-Id"):
                collections[batch_id].add(message.subject.split(".")[1])
        return sum(len(names) >= 10 for names in collections.values())

    def is_complete(self):
        return len(self.deployment.oracle.messages()) >= self.events

    def wait_complete(self):
        wait_until(self.is_complete, timeout_s=_WAIT_S, what="all events to be stored")

    def write_until_shared(self):
        before = self.shared_batches()

        def has_shared():
            self.write()
            self.wait_complete()
            return self.shared_batches() > before

        wait_until(has_shared, timeout_s=_WAIT_S, what="a batch of ten or more collections")

    def interrupt(self, trap):
        """Write until a shared batch, or its acknowledgement, is stuck in the proxy."""

        def is_stuck():
            self.link.inject(Heal())
            self.write_until_shared()
            sprung, shared = self.link.statistics().traps_sprung, self.shared_batches()

            def has_sprung():
                return self.link.statistics().traps_sprung > sprung

            self.link.inject(trap)
            self.write()
            wait_until(
                lambda: has_sprung() or self.is_complete(), timeout_s=_WAIT_S, what="the trap"
            )
            return has_sprung() and (trap is _WITHIN_BATCH or self.shared_batches() > shared)

        wait_until(is_stuck, timeout_s=_WAIT_S, what=f"a shared batch to meet {trap}")


def _break_connection(scene):
    scene.link.inject(Cut())
    scene.link.inject(Heal())


def _replace_stalled_connector(scene):
    """Let the rest of a stalled batch arrive after another connector has stored its events."""
    scene.connector.pause()
    stalled = scene.connector
    successor = scene.deployment.start_ready(NATS_SERVER_URL=scene.servers.url)
    scene.wait_complete()
    scene.link.inject(Heal())
    assert successor.terminate() == 0
    stalled.kill()
    scene.connector = scene.deployment.start_ready()


def _crash_server(scene):
    scene.servers.crash_and_recover(scene.deployment.stream)
    _break_connection(scene)


@pytest.fixture(params=[_OneServer, _ThreeServers], ids=["one server", "three servers"])
def scene(request, deploy, start_own_nats):
    servers = request.param(start_own_nats)
    with ExitStack() as stack:
        yield _Scene(deploy, servers, stack.enter_context(threaded(*servers.ports)))


@pytest.mark.parametrize(("seed", "rounds"), [(1, 0), pytest.param(2, 30, marks=SOAK)])
def test_an_interrupted_batch_of_many_collections_stores_each_event_once(scene, seed, rounds):
    """`mnc` can combine the events and markers of many collections in one atomic batch.

    Such a batch is interrupted by a cut connection, a stalled connector or a NATS crash. Finally,
    the last release must be able to resume from the markers that these batches stored.
    """
    rng = random.Random(seed)
    steps = [
        (_BEFORE_ACKNOWLEDGEMENT, _break_connection),
        (_WITHIN_BATCH, _break_connection),
        (_WITHIN_BATCH, _replace_stalled_connector),
        (_BEFORE_ACKNOWLEDGEMENT, _crash_server),
    ]
    traps, faults = zip(*steps, strict=True)
    steps += [(rng.choice(traps), rng.choice(faults)) for _ in range(rounds)]
    first = scene.connector
    for trap, fault in steps:
        print(f"{fault.__name__} at {trap}")
        scene.interrupt(trap)
        fault(scene)
    assert len(first.log("publish.recovered")) >= 10, "no shared batch lost its acknowledgement"
    scene.write_until_shared()
    scene.connector.kill()
    scene.write()
    scene.deployment.start_ready(**released_version(LAST_RELEASE))
    scene.deployment.finish(scene.events)


@pytest.mark.nightly
def test_a_competing_connector_causes_conflicts_only_for_the_collections_it_watches(scene):
    """One connector combines 30 collections in its batches, and a second also publishes 3 of them.

    One outdated fence makes NATS reject a whole combined batch. The first connector must report a
    failed fence only for those 3 collections, and every event must be stored once.
    """
    contested = _COLLECTIONS[:3]
    deployment = scene.deployment
    scene.write_until_shared()
    deployment.start_ready(MONGO_WATCH_COLLECTIONS=",".join(contested))
    with deployment.writer(seed=3, pause_s=0.01) as writer:
        for _ in range(5):
            writer.wait_for_events(20)
            scene.write_until_shared()
    deployment.finish(scene.events + writer.events)
    troubles = scene.connector.log("publish.retrying") + scene.connector.log("lane.failed")
    fenced = {it["collection"] for it in troubles if it["kind"] == "fence_lost"}
    assert fenced, "the second writer has invalidated no fence"
    assert {name.rpartition(".")[2] for name in fenced} <= set(contested)
