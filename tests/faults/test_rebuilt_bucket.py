"""A key-value bucket that was purged or deleted is filled again, while mnc runs or is down."""

import asyncio
import json

import nats
import pytest
from tests.faults.test_kv_bucket import ask, count_reads, wait_equal
from tests.support.asyncio_loop import run_asyncio
from tests.support.nats_cluster import NatsCluster
from tests.support.soak import variants
from tests.support.waiting import wait_until

pytestmark = pytest.mark.short_timers("buckets")

_USERS = 20


def _deploy(deploy, server):
    deployment = deploy(
        nats_server=server,
        make_stream=False,
        collections=["users"],
        NATS_PAYLOAD="document",
        NATS_KV_BUCKET="mongo_{collection}",
        MONGO_SNAPSHOT="when_needed",
    )
    deployment.db.users.insert_many({"_id": number, "version": 0} for number in range(_USERS))
    return deployment


def _expire_events(deployment):
    ask(deployment, f"STREAM.PURGE.{deployment.stream}", filter=f"{deployment.stream}.>")


async def _watch_through(url, rebuild):
    """Call `rebuild` once a watcher has every user; return when it has each one's last version."""
    async with await nats.connect(url.split(",")) as client, asyncio.timeout(120):
        bucket, versions = await client.jetstream().key_value("mongo_users"), {}
        async for entry in await bucket.watchall():
            if entry is None:
                await asyncio.to_thread(rebuild)
            elif not entry.operation:
                versions[entry.key] = json.loads(entry.value)["version"]
            if [*versions.values()] == ["last"] * _USERS:
                return versions
    return None


@pytest.mark.parametrize("replicas", [1, *variants(3)])
def test_a_purged_bucket_is_refilled_once_and_its_watchers_continue(
    deploy, start_own_nats, replicas
):
    deployment = _deploy(deploy, NatsCluster(start_own_nats) if replicas > 1 else start_own_nats())
    deployment.start_ready().wait_for_log("snapshot.completed")
    wait_equal(deployment)

    def rebuild():
        ask(deployment, "STREAM.PURGE.KV_mongo_users")
        wait_equal(deployment)
        deployment.db.users.update_many({}, {"$set": {"version": "last"}})

    assert run_asyncio(_watch_through(deployment.nats_url, rebuild))
    assert {*count_reads(deployment).values()} == {2}


@pytest.mark.parametrize(
    ("verb", "has_expired"), [("PURGE", False), *variants(("PURGE", True), ("DELETE", True))]
)
def test_a_bucket_that_was_emptied_while_mnc_was_down_is_refilled(
    deploy, start_own_nats, verb, has_expired
):
    deployment = _deploy(deploy, start_own_nats())
    connector = deployment.start_ready()
    connector.wait_for_log("snapshot.completed")
    wait_equal(deployment)
    assert connector.terminate() == 0
    if has_expired:
        _expire_events(deployment)
    ask(deployment, f"STREAM.{verb}.KV_mongo_users")
    deployment.db.users.insert_one({"_id": "later"})
    deployment.start_ready()
    wait_equal(deployment)


@pytest.mark.nightly
def test_a_bucket_with_a_first_seq_is_refilled_after_a_restart_of_nats_2_10(deploy, start_own_nats):
    """Earlier releases created such buckets, and that server purges them when it starts."""
    server = start_own_nats(version="2.10.26")
    deployment = _deploy(deploy, server)
    connector = deployment.start_ready()
    connector.wait_for_log("snapshot.completed")
    wait_equal(deployment)
    assert connector.terminate() == 0
    config = ask(deployment, "STREAM.INFO.KV_mongo_users")["config"]
    ask(deployment, "STREAM.DELETE.KV_mongo_users")
    ask(deployment, "STREAM.CREATE.KV_mongo_users", **config | {"first_seq": 10**15})
    deployment.start_ready()
    deployment.db.users.insert_one({"_id": "later"})
    wait_equal(deployment)
    _expire_events(deployment)
    server.stop()
    start_own_nats(server.data_dir, port=server.port, version="2.10.26")
    wait_until(lambda: "later" in count_reads(deployment), timeout_s=60, what="a snapshot")
    wait_equal(deployment)
