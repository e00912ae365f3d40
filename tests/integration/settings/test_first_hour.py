"""An operator's first commands work in a typical production setup."""

import json

import pytest
from tests.support.credentials import Operator
from tests.support.mongo_cluster import mongo_cluster
from tests.support.waiting import wait_until


@pytest.fixture
def cluster(tmp_path):
    """Run a replica set of three, which outlives the deployment."""
    with mongo_cluster(tmp_path / "mongo") as cluster:
        yield cluster


def test_preview_check_serve_and_tail_work_in_a_production_like_setup(
    cluster, deploy, start_own_nats, tmp_path
):
    """The setup has JWT authentication, a JetStream domain, and reads from MongoDB secondaries."""
    operator = Operator()
    server = start_own_nats(extra_config=f"jetstream {{ domain: hub }}\n{operator.server_config()}")
    creds = tmp_path / "mnc.creds"
    creds.write_text(operator.creds())
    deployment = deploy(
        mongod=cluster,
        nats_server=server,
        collections=["users"],
        make_stream=False,
        NATS_CREDS_FILE=str(creds),
        NATS_JS_DOMAIN="hub",
    )
    database = deployment.database
    uri = cluster.outside_uri(database, reading="readPreference=secondary")
    deployment.settings["MONGO_URI"] = uri
    deployment.db["users"].insert_one({"_id": 1})
    shown = wait_until(
        lambda: deployment.run("preview", "--json").stdout,
        timeout_s=30,
        what="the secondaries to have the document",
    )
    assert json.loads(shown)["subject"] == f"{deployment.stream}.users.read.1"
    checked = deployment.run("check", "--json")
    assert checked.returncode == 0, checked.stdout
    deployment.start_ready()
    deployment.db["users"].insert_one({"_id": 2})
    told = deployment.run("tail", "--from", "start", "--count", "1", "--json")
    assert json.loads(told.stdout)["subject"] == f"{deployment.stream}.users.insert.2"
