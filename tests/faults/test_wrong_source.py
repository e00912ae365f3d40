"""MONGO_URI leads to a shard, or to a replica set that the driver's client no longer accepts."""

import shutil

import pytest
from pymongo import MongoClient
from tests.faults.test_other_history import wait_stored
from tests.support.servers import mongodb_program
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import start_mongod

pytestmark = pytest.mark.own_topology


@pytest.fixture
def start(request):
    """Start a replica set with one member, which is killed after the test."""

    def start_member(folder, *args, port=0):
        server = start_mongod(
            folder, port=port, oplog_size_mb=64, extra_args=args, program=mongodb_program()
        )
        request.addfinalizer(server.kill)
        return server

    return start_member


def _insert(server, deployment, number):
    """Insert with a new client, because an old one may reject the server's term."""
    with MongoClient(server.uri) as client:
        client[deployment.database]["users"].insert_one({"_id": number})


@pytest.mark.nightly
def test_a_replica_set_that_becomes_a_shard_stops_the_connector_without_a_loss(
    deploy, start, tmp_path
):
    mongod = start(tmp_path / "set")
    deployment = deploy(mongod=mongod, collections=("users",))
    connector = deployment.start_ready()
    _insert(mongod, deployment, 1)
    wait_stored(deployment, 1)
    mongod.stop()
    mongod = start(mongod.data_dir, "--shardsvr", port=mongod.port)
    _insert(mongod, deployment, 2)
    connector.wait_not_ready("mongos")
    assert connector.terminate() == 0
    connector = deployment.start()
    connector.wait_not_ready("mongos")
    check = deployment.run("check")
    assert (check.returncode, "mongos" in check.stdout) == (1, True)
    assert connector.terminate() == 0
    wait_stored(deployment, 1)
    mongod.stop()
    start(mongod.data_dir, port=mongod.port)
    connector = deployment.start_ready()
    wait_stored(deployment, 1, 2)
    assert not connector.log("loss.recorded")


def test_a_restore_with_a_lower_term_heals_without_a_restart(deploy, start, tmp_path):
    """Each start of the member is an election, so the backup's primary looks outdated."""
    mongod = start(tmp_path / "set")
    deployment = deploy(mongod=mongod, collections=("users",), MONGO_ON_HISTORY_LOST="now")
    connector = deployment.start_ready()
    mongod.stop()
    backup = shutil.copytree(mongod.data_dir, tmp_path / "backup")
    start(mongod.data_dir, port=mongod.port).stop()
    mongod = start(mongod.data_dir, port=mongod.port)
    _insert(mongod, deployment, 1)
    wait_stored(deployment, 1)
    mongod.kill()
    mongod = start(backup, port=mongod.port)
    wait_until(lambda: connector.log("position.renewed"), timeout_s=90, what="a new position")
    _insert(mongod, deployment, 2)
    wait_stored(deployment, 1, 2)
    assert len(connector.log("mongo.client_replaced")) == 1
