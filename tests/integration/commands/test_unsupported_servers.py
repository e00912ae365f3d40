"""`mnc check`, the service and `mnc up` name a server that is too old, instead of a false cause."""

import sys
from pathlib import Path

import pytest
from pymongo import MongoClient
from tests.support.jetstream import ask_jetstream
from tests.support.servers import old_nats_server

from mnc.commands.embedded.folder import start_upgraded
from mnc.commands.embedded.programs import install_packages
from mnc.commands.embedded.servers import start_mongod, start_nats_server


@pytest.fixture
def nats_2_9(tmp_path):
    """Start a copy of nats-server 2.10 that calls itself 2.9, which only Debian 12 packages."""
    program = tmp_path / "nats-server"
    program.write_bytes(old_nats_server("2.10.26").read_bytes().replace(b"2.10.26", b"2.9.999"))
    program.chmod(0o755)
    server = start_nats_server(tmp_path / "nats", program=program)
    yield server
    server.kill()


@pytest.fixture
def mongod_5():
    """Return the program of MongoDB 5.0."""
    folder = Path(sys.prefix) / "servers" / "mongodb-5.0.3"
    install_packages(["mongodb=5.0.3"], folder, title="MongoDB 5.0.3")
    return folder / "bin" / "mongod"


def _assert_named(deployment, *, in_check, in_service):
    checked = deployment.run("check")
    assert checked.returncode == 1
    assert in_check in checked.stdout
    deployment.start().wait_not_ready(in_service)


def test_an_old_nats_server_is_named_and_gets_no_stream(deploy, nats_2_9):
    deployment = deploy(nats_server=nats_2_9, make_stream=False)
    refusal = "nats-server 2.9.999 isn't supported; upgrade to nats-server 2.10 or newer"
    _assert_named(deployment, in_check="2.9.999 isn't supported", in_service=refusal)
    assert not ask_jetstream(nats_2_9.url, "STREAM.NAMES")["streams"]


@pytest.mark.nightly
@pytest.mark.own_topology
def test_an_old_mongodb_is_named_even_if_lost_history_may_be_skipped(deploy, mongod_5, tmp_path):
    server = start_mongod(tmp_path / "mongod", program=mongod_5)
    try:
        deployment = deploy(mongod=server, MONGO_ON_HISTORY_LOST="now")
        _assert_named(deployment, in_check="5.0.3 isn't supported", in_service="older than 6.0")
    finally:
        server.kill()


@pytest.mark.nightly
@pytest.mark.own_topology
def test_up_upgrades_the_data_of_an_old_mongodb_on_path(mongod_5, tmp_path, monkeypatch):
    """An earlier `mnc up` has started that server."""
    old = start_mongod(tmp_path, program=mongod_5)
    with MongoClient(old.uri) as client:
        client.mnc.users.insert_one({"_id": "ada"})
    old.stop()
    monkeypatch.setenv("PATH", str(mongod_5.parent))
    server = start_upgraded(tmp_path, port=0)
    try:
        with MongoClient(server.uri) as client:
            assert client.mnc.users.distinct("_id") == ["ada"]
    finally:
        server.kill()
