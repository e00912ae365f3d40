"""Node and network faults in a replica set delay events, but none is lost or duplicated."""

import json
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field

import pytest
from pymongo.write_concern import WriteConcern
from tests.injection.faults import (
    BOTH_WAYS,
    ONE_WAY,
    Cut,
    Heal,
    Hold,
    Refuse,
    Swallow,
    Throttle,
)
from tests.support.connector import ConnectorProcess
from tests.support.deployment import TOKENS, Deployment
from tests.support.mongo_cluster import NODES, MongoCluster, mongo_cluster
from tests.support.servers import failing
from tests.support.snapshots import assert_end_state
from tests.support.soak import NIGHTLY, SOAK, variants
from tests.support.waiting import wait_until

pytestmark = pytest.mark.own_topology

READY_S = 60
"""Enough for elections and a lane's longest backoff."""

NOTICED_S = 30
"""A node that doesn't answer is given up after four seconds, and lanes fail one after the other."""

REPLY_BYTES = 20_000
"""A lower bound for the wire size of the writer's changes between two faults."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scene:
    """A connector, and the replica set into which faults are injected."""

    cluster: MongoCluster
    deployment: Deployment
    connector: ConnectorProcess
    rng: random.Random
    rolled_back: list[str] = field(default_factory=list)
    """The ids of documents that MongoDB acknowledged and then rolled back."""

    def leave_for(self, shortest_s, longest_s):
        self.connector.run_for(self.rng.uniform(shortest_s, longest_s))

    def disturb(self, fault, nodes):
        for name in nodes:
            self.cluster.links[name].inject(fault)

    def wait_mongo_down(self, reason):
        self.connector.wait_not_ready(reason, timeout_s=NOTICED_S)
        wait_until(
            lambda: self.connector.get("/health").json()["mongo"] == "DOWN",
            timeout_s=NOTICED_S,
            what="/health to say that MongoDB is down",
        )

    def read_member(self):
        return self.cluster.read_member(self.deployment.database)

    def wait_left(self, name):
        wait_until(
            lambda: self.read_member() not in {name, self.cluster.primary()},
            timeout_s=READY_S,
            what=f"another secondary than {name} to be read",
        )


Fault = Callable[[Scene], None]

# --- the nodes --------------------------------------------------------------------------------


def primary_killed(scene):
    primary = scene.cluster.primary()
    scene.cluster.kill(primary)
    scene.leave_for(0, 5)
    scene.cluster.come_back(primary)


def primary_steps_down(scene):
    scene.cluster.step_down()


def primary_frozen(scene):
    """Freeze the primary, which still considers itself the primary when it wakes up."""
    primary = scene.cluster.primary()
    scene.cluster.freeze(primary)
    scene.leave_for(*scene.rng.choice(((0.1, 2), (2, 12))))
    scene.cluster.come_back(primary)


def primary_frozen_until_noticed(scene):
    """Freeze the primary until the connector times out, while an ordinary client still waits."""
    read = scene.read_member()
    with scene.cluster.connected(read) as patient, ThreadPoolExecutor() as threads:
        patient.admin.command("ping")  # it is connected before the node stalls
        failed = len(scene.connector.log("lane.failed"))
        scene.cluster.freeze(read)
        answered = threads.submit(patient.admin.command, "ping")
        wait_until(
            lambda: len(scene.connector.log("lane.failed")) > failed,
            timeout_s=READY_S,
            what="the frozen primary to be given up",
        )
        assert not answered.done()
        scene.cluster.come_back(read)


def majority_lost(scene):
    """Kill two nodes, wait at least until the connector reports the outage, and restart them."""
    lost = scene.rng.sample(NODES, 2)
    for name in lost:
        scene.cluster.kill(name)
    scene.wait_mongo_down("MongoDB has no primary")
    scene.leave_for(0, 20)
    for name in lost:
        scene.cluster.come_back(name)


def write_rolled_back(scene):
    """Make the primary acknowledge a write that no other node gets, and roll the write back."""
    name = scene.rng.choice(scene.deployment.collections)
    document_id = f"rolled back {len(scene.rolled_back)}"
    primary = scene.cluster.primary()
    with scene.cluster.replication_stopped():
        with scene.cluster.connected(primary) as client:
            collection = client[scene.deployment.database][name]
            journaled = collection.with_options(write_concern=WriteConcern(w=1, j=True))
            journaled.insert_one({"_id": document_id})
            assert collection.find_one(document_id), "the write can't be seen"
        scene.rolled_back.append(document_id)
        scene.leave_for(0.5, 1.5)
        scene.cluster.kill(primary)
    scene.cluster.primary()
    scene.leave_for(0, 2)
    scene.cluster.come_back(primary)
    scene.cluster.wait_whole()
    assert scene.deployment.db[name].find_one(document_id) is None, "it was not rolled back"


def majority_behind(scene):
    """Stop replication, which stalls change streams without an error."""
    with scene.cluster.replication_stopped():
        scene.connector.wait_not_ready(
            "no majority of its replica set has replicated them", timeout_s=READY_S
        )
        checked = scene.deployment.run("check", "--timeout", "30").stdout
        assert "the majority commit point is" in checked, checked
        assert "in the future" not in checked
    scene.connector.wait_for_log("mongo.majority_back")


# --- the secondary that is read ---------------------------------------------------------------


def read_member_killed(scene):
    name = scene.read_member()
    scene.cluster.kill(name)
    scene.wait_left(name)
    scene.cluster.come_back(name)


def read_member_frozen(scene):
    name = scene.read_member()
    scene.cluster.freeze(name)
    scene.wait_left(name)
    scene.cluster.come_back(name)


def read_member_behind(scene):
    """Stop replication to the secondary that mnc reads, until mnc switches to another."""
    name = scene.read_member()
    with scene.cluster.replication_stopped(name):
        scene.wait_left(name)


def read_member_elected(scene):
    """Elect the secondary that mnc reads, and wait until mnc switches to another secondary."""
    name = scene.read_member()
    scene.cluster.step_up(name)
    scene.wait_left(name)


def primary_out_of_reach(scene):
    """Cut the connector off from the primary until it has published 200 more events."""
    primary = [scene.cluster.primary()]
    enough = scene.connector.counted("events_published") + 200
    scene.disturb(Refuse(cut=True), primary)
    wait_until(
        lambda: scene.connector.counted("events_published") >= enough,
        timeout_s=READY_S,
        what="events from the secondaries",
    )
    scene.disturb(Heal(), primary)


def secondaries_lack_history(scene):
    """Make the secondaries report a missing oplog range, until mnc switches to the primary."""
    with ExitStack() as clients:
        for secondary in scene.cluster.secondaries():
            client = clients.enter_context(scene.cluster.connected(secondary))
            clients.enter_context(failing(client, "getMore", code=286))
        wait_until(
            lambda: scene.read_member() == scene.cluster.primary(),
            timeout_s=READY_S,
            what="the primary to be read",
        )
    scene.wait_left(scene.cluster.primary())
    assert not scene.connector.log("lane.stopped")


# --- the links to the nodes -------------------------------------------------------------------


def link_disturbed(scene):
    """Throttle or break the link to the primary for a while, in one direction or both."""
    primary, directions = [scene.cluster.primary()], scene.rng.choice((BOTH_WAYS, *ONE_WAY))
    faults = (
        Cut(after_bytes=scene.rng.randrange(REPLY_BYTES), direction="to_client"),
        Refuse(cut=True),
        Hold(directions=directions),
        Swallow(directions=directions),
        Throttle(bytes_per_s=scene.rng.randrange(10_000, 300_000)),
    )
    scene.disturb(scene.rng.choice(faults), primary)
    scene.leave_for(0.1, 8)
    scene.disturb(Heal(), primary)


def all_links_held(scene):
    scene.disturb(Hold(), NODES)
    scene.wait_mongo_down("MongoDB can't be reached: no answer in time")
    scene.disturb(Heal(), NODES)


NODE_FAULTS = (
    primary_killed,
    primary_steps_down,
    primary_frozen,
    primary_frozen_until_noticed,
    write_rolled_back,
    majority_lost,
    majority_behind,
)
LINK_FAULTS = (link_disturbed, all_links_held)
READ_MEMBER_FAULTS = (
    read_member_killed,
    read_member_frozen,
    read_member_behind,
    read_member_elected,
    primary_out_of_reach,
    secondaries_lack_history,
)


@pytest.fixture
def cluster(tmp_path):
    with mongo_cluster(tmp_path / "set") as nodes:
        yield nodes


@pytest.mark.parametrize(
    ("seed", "rounds", "reading"),
    [
        pytest.param(1, [primary_killed], "primary", id="failover", marks=pytest.mark.sample),
        pytest.param(1, (*NODE_FAULTS, *LINK_FAULTS), "primary", id="all", marks=NIGHTLY),
        pytest.param(
            1, (*READ_MEMBER_FAULTS, primary_killed), "secondary", id="secondary", marks=NIGHTLY
        ),
        *(
            pytest.param(2, [fault] * 20, "primary", id=fault.__name__, marks=SOAK)
            for fault in (*NODE_FAULTS, *LINK_FAULTS)
        ),
        *(
            pytest.param(2, [fault] * 20, "secondary", id=fault.__name__, marks=SOAK)
            for fault in READ_MEMBER_FAULTS
        ),
    ],
)
def test_replica_set_failures_cause_no_loss_or_duplicates(cluster, deploy, seed, rounds, reading):
    """Members crash, freeze, lag or become unreachable. No rolled-back write is ever published."""
    rng = random.Random(seed)
    deployment = deploy(mongod=cluster)
    uri = cluster.outside_uri(deployment.database, reading=f"readPreference={reading}")
    connector = deployment.start_ready(MONGO_URI=uri)
    scene = Scene(cluster=cluster, deployment=deployment, connector=connector, rng=rng)
    with deployment.writer(seed=seed) as writer:
        for number, fault in enumerate(rounds, 1):
            writer.wait_for_events(rng.randrange(20, 200), timeout_s=READY_S)
            print(f"{number} of {len(rounds)}: {fault.__name__}")
            fault(scene)
            cluster.wait_whole()
            connector.wait_ready(timeout_s=READY_S)
        writer.wait_for_events(50, timeout_s=READY_S)
    deployment.finish(writer.possible_events)
    assert len(connector.log("service.started")) == 1
    published = b"".join(message.payload for message in deployment.oracle.messages())
    assert b"rolled back" not in published


@pytest.mark.nightly
def test_a_snapshot_read_from_lagging_secondaries_publishes_no_stale_documents(cluster, deploy):
    """A stale document from a secondary would overwrite changes that were already published.

    The snapshot must not fall back to the primary either.
    """
    deployment = deploy(
        mongod=cluster,
        collections=("users",),
        MONGO_SNAPSHOT="initial",
        MONGO_SNAPSHOT_DOCUMENTS_PER_S="200",
    )
    writer = deployment.writer(seed=7)
    writer.fill(4000)
    cluster.wait_whole()
    deployment.expect_from_now()
    deployment.db.command("profile", 1, filter={"op": "query", "appName": "mnc"})
    uri = cluster.outside_uri(deployment.database, reading="readPreference=secondary")
    connector = deployment.start(MONGO_URI=uri)
    connector.wait_for_log("snapshot.began")
    with writer:
        for name in cluster.secondaries():
            with cluster.replication_stopped(name):
                writer.wait_for_events(100)
        connector.wait_for_log("snapshot.completed", timeout_s=READY_S)
    deployment.db.command("profile", 0)
    read = [note for note in deployment.db["system.profile"].find() if TOKENS not in note["ns"]]
    assert not read
    deployment.finish(writer.events)
    assert_end_state(deployment.oracle.everything(), deployment.db, "users")


READING_ONE = "readPreference=secondary&readPreferenceTags=use:analytics"


@pytest.mark.nightly
def test_mnc_waits_if_the_only_member_that_matches_its_read_preference_lags(cluster, deploy):
    """`mnc` restarts on a secondary that hasn't yet replicated the last change that mnc published.

    mnc must report replication lag and wait, instead of concluding that MongoDB lost the change.
    """
    deployment = deploy(mongod=cluster)
    name, _ = cluster.secondaries()
    cluster.configure(name, tags={"use": "analytics"})
    connector = deployment.start_ready(MONGO_URI=cluster.outside_uri(deployment.database))
    with deployment.writer(seed=8) as writer:
        with cluster.replication_stopped(name):
            connector.run_for(12)
            writer.wait_for_events(20)
            assert connector.terminate() == 0
            connector = deployment.start(
                MONGO_URI=cluster.outside_uri(deployment.database, reading=READING_ONE)
            )
            connector.wait_not_ready("s behind the primary, which delays events", timeout_s=READY_S)
        connector.wait_ready(timeout_s=READY_S)
        writer.wait_for_events(20)
        assert cluster.read_member(deployment.database) == name
    deployment.finish(writer.events)
    assert not connector.log("lane.failed")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("images", "is_synced_before"),
    [("whenAvailable", True), *variants(("required", False), ("whenAvailable", False))],
)
def test_pre_images_that_a_resynced_primary_lacks_are_read_from_other_members(
    cluster, deploy, images, is_synced_before
):
    """`mnc` catches up after a member that was rebuilt by an initial sync has become the primary.

    An initial sync copies neither the older oplog nor the pre-images, so the new primary lacks them
    for changes that mnc hasn't read yet. Unless mnc reads from another member, the collection would
    stop, or events would lack `fullDocumentBeforeChange`.
    """
    deployment = deploy(mongod=cluster, collections=("users",))
    options = {"changeStreamPreAndPostImages": {"enabled": True}}
    users = deployment.db.create_collection("users", **options)
    users.insert_one({"_id": 1, "n": 0})
    settings = {
        "MONGO_URI": cluster.outside_uri(deployment.database),
        "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": images,
    }
    connector = deployment.start_ready(**settings)

    def change():
        users.update_one({"_id": 1}, {"$inc": {"n": 1}})

    def images_stored(count):
        def found():
            events = [json.loads(it.payload) for it in deployment.oracle.messages()]
            return [(it["fullDocumentBeforeChange"] or {}).get("n") for it in events]

        wait_until(lambda: found() == [*range(count)], timeout_s=READY_S, what=f"{count} images")

    change()
    images_stored(1)
    if is_synced_before:
        connector.kill()
    new, _ = cluster.secondaries()
    change()
    with cluster.syncing_anew(new):
        change()
        if not is_synced_before:
            images_stored(3)
            connector.kill()
        change()
    cluster.step_up(new)
    change()
    deployment.start(**settings)
    images_stored(5)


@pytest.mark.nightly
def test_status_explains_latency_caused_by_slow_majority_replication(cluster, deploy):
    """Change streams return a write only after a majority of the replica set has replicated it.

    Applications that write with w:1 don't notice that delay, so users would blame mnc for it.
    """
    deployment = deploy(mongod=cluster)
    delayed, lost = cluster.secondaries()
    cluster.configure(delayed, priority=0, secondaryDelaySecs=6)
    connector = deployment.start_ready(MONGO_URI=cluster.outside_uri(deployment.database))
    users = deployment.db["users"].with_options(write_concern=WriteConcern(w=1))
    cluster.kill(lost)

    def explains():
        users.insert_one({})
        return "writers with w:1 don't notice" in deployment.run("status", "--url", url).stdout

    url = f"http://127.0.0.1:{connector.wait_for_log('service.started')[0]['http_port']}"
    wait_until(explains, timeout_s=READY_S, what="`mnc status` to explain the lag")
    assert not connector.reasons()
    cluster.come_back(lost)


@pytest.mark.nightly
def test_no_cursor_is_leaked_when_mnc_switches_between_replica_set_members(cluster, deploy):
    """When a member lacks an event's pre-image, mnc tries a change stream on the other members.

    Here no member has the pre-images, so mnc tries them all. No cursor may be left open afterwards.
    """
    deployment = deploy(mongod=cluster, collections=("users",))
    settings = {
        "MONGO_URI": cluster.outside_uri(deployment.database),
        "MONGO_FULL_DOCUMENT_BEFORE_CHANGE": "whenAvailable",
    }
    users = deployment.db.users
    users.insert_many([{"_id": number} for number in range(500)])
    assert deployment.start_ready(**settings).terminate() == 0
    users.update_many({}, {"$set": {"seen": True}})
    deployment.db.command("collMod", "users", changeStreamPreAndPostImages={"enabled": True})
    connector = deployment.start_ready(**settings)
    wait_until(lambda: connector.counted("events_published") == 500, what="all updates")
    assert connector.terminate() == 0

    def open_cursors():
        stages = [
            {"$currentOp": {"allUsers": True, "idleCursors": True}},
            {"$match": {"cursor.originatingCommand.$db": deployment.database}},
        ]
        with ExitStack() as stack:
            clients = [stack.enter_context(cluster.connected(name)) for name in NODES]
            return [cursor for client in clients for cursor in client.admin.aggregate(stages)]

    wait_until(lambda: not open_cursors(), what="all cursors to be closed")


@pytest.mark.nightly
def test_a_lagging_secondary_is_only_a_warning_while_all_collections_are_paused(cluster, deploy):
    """`mnc` reads from the lagging secondary, but stays ready because the lag delays no event."""
    deployment = deploy(mongod=cluster, collections=("users",))
    name, _ = cluster.secondaries()
    cluster.configure(name, tags={"use": "analytics"})
    uri = cluster.outside_uri(deployment.database, reading=READING_ONE)
    connector = deployment.start_ready(MONGO_URI=uri)
    assert deployment.run("pause", "users").returncode == 0
    connector.wait_for_log("lane.paused")

    def warns():
        return any("behind the primary" in it for it in connector.get("/status").json()["warnings"])

    with deployment.writer(seed=9, pause_s=0.1), cluster.replication_stopped(name):
        wait_until(warns, timeout_s=READY_S, what="a warning about the member")
        assert not connector.reasons()
