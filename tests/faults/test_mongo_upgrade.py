"""MongoDB is upgraded and downgraded, which also changes the format of its resume tokens."""

import json
import random

import pytest
from tests.support.mongo_cluster import NODES, mongo_cluster
from tests.support.servers import OLD_RELEASE, skipped_on_mongos
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

_READY_S = 60
"""Enough for elections and a lane's longest backoff."""


@pytest.fixture
def cluster(tmp_path):
    with mongo_cluster(tmp_path / "set", release=OLD_RELEASE) as nodes:
        yield nodes


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("seed", "rounds"), [(1, 1), *(pytest.param(seed, 20, marks=SOAK) for seed in range(2, 7))]
)
def test_rolling_upgrades_of_mongodb_cause_no_loss_or_duplicates(cluster, deploy, seed, rounds):
    """The replica set goes from 6.0 to 8.3 and back to 8.0, and mnc is killed at each failover."""
    rng = random.Random(seed)
    steps = [("6.0", "7.0"), ("7.0", "8.0"), *(("8.0", "8.3"), ("8.3", "8.0")) * rounds]
    deployment = deploy(mongod=cluster)
    settings = {"MONGO_URI": cluster.outside_uri(deployment.database)}
    connector = deployment.start_ready(**settings)
    with deployment.writer(seed=seed, pause_s=0.02) as writer:
        for before, after in steps:
            if after < before:
                cluster.set_compatibility(after)
            primary = cluster.primary()
            for name in sorted(NODES, key=lambda name: name == primary):
                cluster.upgrade(name, after)
                if name == primary:
                    connector.run_for(rng.uniform(0, 5))
                    connector.kill()
                    connector = deployment.start(**settings)
                cluster.wait_whole()
            if after > before:
                cluster.set_compatibility(after)
            connector.wait_ready(timeout_s=_READY_S)
            writer.wait_for_events(50, timeout_s=_READY_S)
            connector.kill()
            connector = deployment.start(**settings)
    deployment.finish(writer.possible_events)
    tokens = [json.loads(it.payload)["_id"]["_data"] for it in deployment.oracle.messages()]
    assert {token[18:22] for token in tokens} == {"2B02", "2B04"}


@pytest.mark.nightly
@skipped_on_mongos("the user can't read the oplog")
@pytest.mark.parametrize("is_behind", [False, True])
def test_a_downgrade_to_mongodb_7_skips_changes_only_if_a_bulk_insert_was_unread(
    start_own_mongod, deploy, is_behind
):
    """MongoDB 7.0 can't read the oplog entries that 8.0 writes for a large `insertMany`.

    With MONGO_ON_HISTORY_LOST=now, only a collection that still needs those entries skips ahead.
    """
    server = start_own_mongod(release="8.0")
    deployment = deploy(mongod=server, collections=("users", "movies"), MONGO_ON_HISTORY_LOST="now")

    def wait_stored(name, last):
        subject = f"{deployment.stream}.{name}.insert.{last}"
        wait_until(
            lambda: subject in (it.subject for it in deployment.oracle.everything()),
            timeout_s=30,
            what=subject,
        )

    connector = deployment.start_ready()
    users, movies = deployment.db.users, deployment.db.movies
    movies.insert_one({"_id": 0})
    wait_stored("movies", 0)
    if is_behind:
        connector.kill()
    users.insert_many([{"_id": number} for number in range(1200)])
    if not is_behind:
        wait_stored("users", 1199)
        connector.kill()
    movies.insert_one({"_id": 1})
    deployment.client.admin.command("setFeatureCompatibilityVersion", "7.0", confirm=True)
    server.stop(60)
    start_own_mongod(server.data_dir, port=server.port, release="7.0")
    connector = deployment.start_ready()
    if is_behind:
        connector.wait_for_log("position.renewed")
    users.insert_one({"_id": "last"})
    movies.insert_one({"_id": 2})
    wait_stored("users", "last")
    wait_stored("movies", 2)
    subjects = [it.subject.split(".", 1)[1] for it in deployment.oracle.everything()]
    stored = 500 if is_behind else 1200
    expected = [*(f"users.insert.{number}" for number in range(stored)), "users.insert.last"]
    assert [it for it in subjects if it.startswith("users")] == expected
    assert [it for it in subjects if it.startswith("movies")] == [
        f"movies.insert.{number}" for number in range(3)
    ]
    skipped = [line["collection"] for line in connector.log("position.renewed")]
    assert skipped == [f"{deployment.database}.users"] * is_behind
