"""A cluster of three instances loses and duplicates no event during faults and rollouts."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.injection.cluster_faults import (
    CLUSTER_FAULTS,
    COLLECTIONS,
    break_one_link,
    elect_without_mongod,
    freeze_one,
    kill_all,
    kill_one,
    restart_broker,
    set_scene,
    wipe_one,
)
from tests.support.cluster import SIZE, Cluster
from tests.support.jetstream import ask_jetstream, read_messages
from tests.support.soak import NIGHTLY, SOAK, variants
from tests.support.writer import Writer

READY_S = 60
"""An instance has to find its cluster first."""

SAMPLE = (freeze_one, wipe_one, kill_all, break_one_link, restart_broker, elect_without_mongod)


@pytest.fixture
def scene(deploy, tmp_path, start_own_mongod, start_own_nats):
    """Provide a running cluster with its own MongoDB and NATS servers."""
    with set_scene(
        deploy, tmp_path, start_mongod=start_own_mongod, start_nats=start_own_nats
    ) as found:
        yield found


@pytest.mark.parametrize(
    ("faults", "seed", "rounds"),
    [
        pytest.param([kill_one], 1, 1, id="kill", marks=pytest.mark.sample),
        pytest.param(SAMPLE, 1, len(SAMPLE), id="several"),
        pytest.param(CLUSTER_FAULTS, 1, len(CLUSTER_FAULTS), id="all", marks=NIGHTLY),
        *(pytest.param((fault,), 2, 20, id=fault.__name__, marks=SOAK) for fault in CLUSTER_FAULTS),
        pytest.param(CLUSTER_FAULTS, 3, 100, id="all for long", marks=SOAK),
    ],
)
def test_random_faults_in_an_mnc_cluster_cause_no_loss_or_duplicates(scene, faults, seed, rounds):
    """Instances crash, freeze, or lose their disk or network, and NATS and MongoDB go down."""
    rng = random.Random(seed)
    cluster = scene.cluster
    drawn = []
    with cluster.deployment.writer(seed=seed) as writer:
        for number in range(1, rounds + 1):
            drawn = drawn or rng.sample(faults, len(faults))
            fault = drawn.pop()
            print(f"{number} of {rounds}: {fault.__name__}")
            fault(scene, rng)
            scene.run_for(rng.uniform(0.0, 1.0))
            cluster.wait_working()
    assert len(cluster.groups_entered()) == 1
    cluster.deployment.finish(writer.possible_events)


@pytest.mark.nightly
def test_a_deploy_that_starts_new_instances_first_keeps_the_raft_group(deploy, tmp_path):
    """The old instances hand over their votes, so publishing doesn't wait for a new group."""
    deployment = deploy(collections=COLLECTIONS)
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_working()
    with deployment.writer(seed=1) as writer:
        for new in [cluster.start(number) for number in range(SIZE, 2 * SIZE)]:
            new.wait_ready(timeout_s=READY_S)
        with ThreadPoolExecutor() as together:
            list(together.map(cluster.stop, range(SIZE)))
        cluster.wait_whole()
        cluster.wait_working()
    assert len(cluster.groups_entered()) == 1
    deployment.finish(writer.events)


@pytest.mark.nightly
def test_a_rolling_restart_that_adds_a_collection_captures_its_first_writes(deploy, tmp_path):
    """The instances restart one by one with an additional collection in MONGO_WATCH_COLLECTIONS.

    Writes to that collection begin after the first restart. The leader restarts last, so the
    collection has no owner yet, but those early writes must still be published.
    """
    deployment = deploy(collections=COLLECTIONS)
    *watched, new = COLLECTIONS
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = ",".join(watched)
    cluster = Cluster(deployment, folder=tmp_path)
    for instance in cluster.instances.values():
        instance.wait_ready(timeout_s=READY_S)
    leader = cluster.leader()
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = ",".join(COLLECTIONS)
    with deployment.writer(seed=1, collections=watched) as writer:
        for number in sorted(cluster.instances, key=lambda each: each == leader):
            cluster.stop(number)
            cluster.start(number).wait_ready(timeout_s=READY_S)
            deployment.db[new].insert_one({})
    deployment.finish(writer.events + SIZE)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("before", "after"),
    [("orders,crm.leads", "shop.orders,leads"), *variants(("*s,crm.*s", "shop.*s,*s"))],
)
def test_a_rolling_change_of_the_default_database_causes_no_loss_or_duplicates(
    deploy, start_own_mongod, tmp_path, before, after
):
    """MONGO_DATABASE goes from `shop` to `crm` and back, and the same collections stay watched.

    The Raft log records which instance owns each collection, under names that omit the default
    database. After the change, `orders` would mean `crm.orders`, so the cluster starts a new log.
    The change back needs a third log: the stream has recorded newer owners by then, so fencing
    would keep the owners in the first log from publishing.
    """
    deployment = deploy(mongod=start_own_mongod(), collections=("orders", "leads"))
    deployment.settings |= {"MONGO_DATABASE": "shop", "MONGO_WATCH_COLLECTIONS": before}
    watched = {"shop": ["orders"], "crm": ["leads"]}
    oracles = [deployment.new_oracle(database=it, collections=watched[it]) for it in watched]
    writers = [Writer(deployment.mongo_uri, it, watched[it], seed=1) for it in watched]
    for database, (name,) in watched.items():
        deployment.client[database].create_collection(name)
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_working()
    cluster.wait_whole()
    with writers[0], writers[1]:
        for home, collections in (("crm", after), ("shop", before)):
            deployment.settings |= {"MONGO_DATABASE": home, "MONGO_WATCH_COLLECTIONS": collections}
            for number in range(SIZE):
                cluster.stop(number)
                instance = cluster.start(number)
                if home == "crm" and number < SIZE - 1:
                    instance.wait_for_log("cluster.waiting")
            cluster.wait_whole()
            cluster.wait_working()
            for writer in writers:
                writer.wait_for_events(20)
    for oracle in oracles:
        report = oracle.report(timeout_s=READY_S)
        assert report.is_exact, report
    cluster.wait_working()
    for number in range(SIZE):
        cluster.stop(number)
    for oracle, writer in zip(oracles, writers, strict=True):
        report = oracle.report()
        assert report.is_exact, report
        assert report.expected == writer.events


def test_a_starting_cluster_updates_the_stream_configuration_only_once(
    deploy, start_own_nats, tmp_path
):
    """If two instances updated the stream at once, nats-server could store each message twice."""
    deployment = deploy(collections=COLLECTIONS, nats_server=start_own_nats())
    updated = f"$JS.EVENT.ADVISORY.STREAM.UPDATED.{deployment.stream}"
    made = ask_jetstream(
        deployment.nats_url, "STREAM.CREATE.updates", {"name": "updates", "subjects": [updated]}
    )
    assert "error" not in made, made
    cluster = Cluster(deployment, folder=tmp_path)
    cluster.wait_working()
    assert len({*cluster.owners().values()}) == SIZE
    assert len(read_messages(deployment.nats_url, "updates")) == 1
