"""The manual rebuilds a key-value bucket by deleting it, while mnc and the watchers run."""

import asyncio
import json

import nats
import pytest
from tests.support.asyncio_loop import run_asyncio
from tests.support.jetstream import ask_jetstream
from tests.support.nats_cluster import NatsCluster
from tests.support.waiting import wait_until

_USERS = 20


async def _watch_through(url, rebuild):
    """Call `rebuild` once a watcher has every user; return when it has each one's last version."""
    async with await nats.connect(url.split(",")) as client, asyncio.timeout(120):
        watcher, versions = await (await client.jetstream().key_value("users")).watchall(), {}
        async for entry in watcher:
            if entry is None:
                await asyncio.to_thread(rebuild)
            elif not entry.operation:
                versions[entry.key] = json.loads(entry.value)["version"]
            if [*versions.values()] == ["last"] * _USERS:
                return versions
    return None


@pytest.mark.short_timers("buckets")
@pytest.mark.nightly  # a watcher takes half a minute to notice that its consumer is gone
@pytest.mark.parametrize("replicas", [1, 3])
def test_a_deleted_bucket_gets_its_expired_documents_and_its_watchers_continue(
    deploy, start_own_nats, replicas
):
    server = NatsCluster(start_own_nats) if replicas > 1 else start_own_nats()
    deployment = deploy(
        nats_server=server,
        make_stream=False,
        collections=["users"],
        NATS_PAYLOAD="document",
        NATS_KV_BUCKET="{collection}",
        MONGO_SNAPSHOT="when_needed",
    )
    users, url = deployment.db.users, deployment.nats_url
    users.insert_many({"_id": number, "version": 0} for number in range(_USERS))
    connector = deployment.start_ready()

    def is_whole():
        info = ask_jetstream(url, "STREAM.INFO.KV_users", {"subjects_filter": ">"})
        keys = info.get("state", {}).get("subjects", ())
        return all(f"$KV.users.{number}" in keys for number in range(_USERS))

    def rebuild():
        purge = {"filter": f"{deployment.stream}.>"}  # as if the events had expired
        assert ask_jetstream(url, f"STREAM.PURGE.{deployment.stream}", purge)["success"]
        assert ask_jetstream(url, "STREAM.DELETE.KV_users")["success"]
        wait_until(is_whole, timeout_s=60, what="a rebuilt bucket")
        if replicas > 1:
            ask_jetstream(url, "STREAM.LEADER.STEPDOWN.KV_users")
        users.update_many({}, {"$set": {"version": "last"}})

    wait_until(is_whole, timeout_s=60, what="the first snapshot")
    for _ in range(10):
        users.update_many({}, {"$inc": {"version": 1}})
    wait_until(lambda: connector.counted("events_published") >= 11 * _USERS, what="the updates")
    assert run_asyncio(_watch_through(url, rebuild))
