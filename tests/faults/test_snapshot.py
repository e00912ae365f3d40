"""Snapshots complete correctly despite long ids, concurrent writes and crashes."""

import pytest
from tests.support.mongo_cluster import mongo_cluster
from tests.support.snapshots import reads_of
from tests.support.soak import NIGHTLY, SOAK
from tests.support.waiting import wait_until


@pytest.mark.sample
def test_a_snapshot_publishes_documents_with_very_long_ids(deploy):
    """A snapshot records its progress, the last `_id` that it has read, in a message header.

    JetStream limits headers to 64 KiB. Ids of 47,000 characters must neither stop the snapshot nor
    turn their documents into dead letters.
    """
    deployment = deploy(collections=("users",), MONGO_SNAPSHOT="initial")
    deployment.db["users"].insert_many([{"_id": "x" * 47_000}, {"_id": "y" * 47_000}])
    deployment.expect_from_now()
    connector = deployment.start_ready()
    connector.wait_for_log("snapshot.completed")
    assert sum(reads_of(deployment.oracle.everything(), "users").values()) == 2
    assert not deployment.oracle.dead_letters()


@pytest.mark.parametrize("rounds", [pytest.param(2, marks=NIGHTLY), pytest.param(20, marks=SOAK)])
def test_a_large_snapshot_survives_connector_crashes_and_a_mongodb_failover(
    deploy, tmp_path, rounds
):
    """The snapshot reads up to a million documents during writes, and `mnc verify` passes."""
    documents = 50_000 * rounds
    with mongo_cluster(tmp_path / "mongo") as mongo:
        deployment = deploy(
            mongod=mongo,
            collections=("users",),
            MONGO_SNAPSHOT="initial",
            MONGO_SNAPSHOT_DOCUMENTS_PER_S=str(documents // 100),  # outlasts the failover
        )
        writer = deployment.writer(seed=6, pause_s=0.001)
        writer.fill(documents)
        connector = deployment.start()
        with writer:
            for number in range(rounds):
                wait_for_documents(connector, documents * (2 * number + 1) // (2 * rounds))
                writer.wait_for_events(100)
                if number == rounds // 2:
                    primary = mongo.primary()
                    mongo.kill(primary)
                    connector.run_for(2)
                    mongo.come_back(primary)
                connector.kill()
                connector = deployment.start()
            connector.wait_for_log("snapshot.completed", timeout_s=600)
        notes = str(tmp_path / "verify")
        done = deployment.run("verify", "users", "--state-dir", notes, timeout_s=1800)
        assert (done.returncode, "\tequal\t" in done.stdout) == (0, True), done.stdout


def wait_for_documents(connector, documents):
    """Wait until a connector has read so many documents of its only collection's snapshot."""

    def has_read():
        (lane,) = connector.collections()
        return "snapshot" in lane and lane["snapshot"]["documents"] >= documents

    wait_until(has_read, timeout_s=300, what=f"{documents} documents to be read")
