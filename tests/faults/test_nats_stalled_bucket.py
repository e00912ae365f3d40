"""A key-value bucket catches up after nats-server has stopped copying events into it."""

import pytest
from tests.support.checklist import CHECKLIST
from tests.support.jetstream import ask_jetstream, bucket_keys
from tests.support.nats_cluster import NatsCluster
from tests.support.servers import DENYING, login, skipped_on_mongos
from tests.support.waiting import wait_until

pytestmark = skipped_on_mongos(
    "events come in bursts, which rarely meet the moment that stalls a bucket"
)

_BUCKET = "KV_users"
_NOTICED_S = 150
"""`mnc` checks a bucket once a minute, and the first check may come too early."""


def _stall(deploy, cluster, *, user):
    """Add replicas to a busy bucket until its source stalls; return the connector."""
    deployment = deploy(
        nats_server=cluster,
        make_stream=False,
        collections=["users"],
        NATS_PAYLOAD="document",
        NATS_KV_BUCKET="{collection}",
        MONGO_SNAPSHOT="when_needed",
        **CHECKLIST.settings,
    )
    connector = deployment.start_ready(NATS_SERVER_URL=login(cluster.url, user))
    connector.wait_for_log("kv.bucket_created")
    deployment.db.users.insert_one({"_id": "ada"})
    wait_until(lambda: "ada" in bucket_keys(cluster.url, "users"), what="the first key")

    def info():
        return ask_jetstream(cluster.url, f"STREAM.INFO.{_BUCKET}")

    def is_silent():
        (source,) = info()["sources"]
        return source["active"] > 3e9  # a working source gets a heartbeat every second

    def has_stalled():
        cluster.scale(_BUCKET, replicas=1)
        writer.wait_for_events(20)
        cluster.scale(_BUCKET, replicas=3)
        scaled_at = info()["state"]["last_seq"]
        wait_until(
            lambda: is_silent() or info()["state"]["last_seq"] > scaled_at,
            what="the bucket to stall or to store another event",
        )
        return is_silent()

    with deployment.writer(seed=1) as writer:
        wait_until(has_stalled, timeout_s=90, what="nats-server to stall")
    deployment.db.users.insert_one({"_id": "bob"})
    return connector


@pytest.mark.nightly
def test_mnc_repairs_a_stalled_kv_bucket_by_forcing_a_leader_election(deploy, start_own_nats):
    """nats-server can stop copying events into a busy bucket when replicas are added to it.

    The bucket is a NATS key-value store that mirrors the collection's current documents. mnc
    notices that the bucket is behind, and makes the bucket's NATS leader step down, which restarts
    the copying.
    """
    cluster = NatsCluster(start_own_nats, extra_config=DENYING)
    connector = _stall(deploy, cluster, user="operator")
    wait_until(
        lambda: "bob" in bucket_keys(cluster.url, "users"), timeout_s=_NOTICED_S, what="the new key"
    )
    assert len(connector.log("kv.bucket_stalled")) == 1
    assert connector.reasons() == []


@pytest.mark.short_timers("buckets", "retries")
def test_readiness_shows_the_repair_command_if_mnc_may_not_repair_a_stalled_bucket(
    deploy, start_own_nats
):
    """nats-server can stop copying events into a KV bucket until the bucket elects a new leader.

    Here mnc lacks the NATS permission to force that election, so `/readyz` shows the command to the
    operator. The bucket catches up once its leader has stepped down.
    """
    users = DENYING.replace("STREAM.UPDATE", "STREAM.LEADER")
    cluster = NatsCluster(start_own_nats, extra_config=users)
    connector = _stall(deploy, cluster, user="mnc")
    connector.wait_not_ready(f"nats stream cluster step-down {_BUCKET}", timeout_s=_NOTICED_S)
    cluster.step_down(_BUCKET)
    connector.wait_ready(timeout_s=60)
    assert "bob" in bucket_keys(cluster.url, "users")


@pytest.mark.nightly
@pytest.mark.short_timers("buckets", "retries")
def test_readiness_advises_a_nats_restart_for_a_stalled_bucket_with_one_replica(
    deploy, start_own_nats
):
    """nats-server can stop copying events from the stream into a KV bucket.

    mnc normally fixes that by making the bucket elect a new leader, which needs a second replica.
    """
    cluster = NatsCluster(start_own_nats, extra_config=DENYING)
    connector = _stall(deploy, cluster, user="operator")
    cluster.scale(_BUCKET, replicas=1)
    node = cluster.leader(_BUCKET)
    connector.wait_not_ready("restart the nats-server that has the bucket", timeout_s=_NOTICED_S)
    cluster.stop(node)
    cluster.come_back(node)
    connector.wait_ready(timeout_s=90)
    wait_until(lambda: "bob" in bucket_keys(cluster.url, "users"), what="the new key")
