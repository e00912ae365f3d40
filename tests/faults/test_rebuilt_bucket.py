"""A key-value bucket that was purged or deleted is filled again, while mnc runs or is down."""

import asyncio
import json

import nats
import pytest
from tests.faults.test_kv_bucket import ask, count_reads, wait_equal
from tests.support.asyncio_loop import run_asyncio
from tests.support.nats_cluster import NatsCluster
from tests.support.released import LAST_RELEASE, released_version
from tests.support.soak import variants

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
def test_the_last_releases_bucket_is_refilled_after_a_restart_of_nats_2_10(deploy, start_own_nats):
    """That server purges a stream with `first_seq` when it starts."""
    deployment = _deploy(deploy, server := start_own_nats(version="2.10.26"))
    old = deployment.start_ready(**released_version(LAST_RELEASE))
    wait_equal(deployment)
    assert old.terminate() == 0
    connector = deployment.start_ready()
    deployment.db.users.insert_one({"_id": "later"})
    wait_equal(deployment)
    _expire_events(deployment)
    server.stop()
    start_own_nats(server.data_dir, port=server.port, version="2.10.26")
    connector.wait_for_log("snapshot.completed")
    wait_equal(deployment)
