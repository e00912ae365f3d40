"""`mnc workers show` names the partition and the key that hold up a worker."""

import json
from zlib import crc32

import pytest
from tests.support.leaks import CANARY
from tests.support.waiting import wait_until
from tests.support.worker import RunningWorker


def _wait_for_show(deployment, condition):
    def shown():
        found = json.loads(deployment.run("workers", "show", "mailer", "--json").stdout)
        return condition(found) and found

    return wait_until(shown, timeout_s=90, what="the expected partitions")


@pytest.mark.short_timers("watches")
def test_a_hot_key_is_named_with_the_partition_whose_window_it_fills(deploy):
    """The key stays out of the service's signals, which the fixture searches for CANARY."""
    deployment = deploy(
        collections=("users",),
        make_stream=False,
        MONGO_WATCH_OPERATIONS="insert",
        NATS_SUBJECT="{stream}.{collection}.{partition:4:key}",
    )
    connector, hot = deployment.start_ready(), f"hot{CANARY}"
    blocked = crc32(hot.encode()) % 4
    others = [it for it in range(12) if crc32(f"k{it}".encode()) % 4 != blocked]
    deployment.db.users.insert_one({"key": hot, "poison": 1})
    deployment.db.users.insert_many({"key": hot} for _ in range(19))
    deployment.db.users.insert_many({"_id": it, "key": f"k{it}"} for it in range(12))
    backlog = 32 - len(others)
    options = {"concurrency": 2, "window": 8}
    with RunningWorker(deployment, **options) as first:
        first.wait_for(others)
        with RunningWorker(deployment, **options):
            shown = _wait_for_show(
                deployment,
                lambda it: (
                    (it["replicas"], it["backlog"]) == (2, backlog)
                    and it["by_partition"][blocked]["is_held"]
                    and it["by_partition"][blocked]["is_window_full"]
                ),
            )
        wait_until(lambda: "mailer" in connector.get("/metrics").text, what="the worker's metrics")
        assert "mailer" in connector.get("/status").text
    rows = shown["by_partition"]
    assert [it["partition"] for it in rows] == [0, 1, 2, 3]
    row = rows.pop(blocked)
    assert (row["backlog"], row["oldest_change"]["key"]) == (backlog, hot)
    assert (shown["change"]["key"], row["oldest_change"]["age_s"] > 0) == (hot, True)
    assert {(it["backlog"], it["is_window_full"], it["oldest_change"]) for it in rows} == {
        (0, False, None)
    }

    _wait_for_show(deployment, lambda it: it["replicas"] == 0)
    lines = deployment.run("workers", "show", "mailer").stdout.splitlines()
    facts = dict(it.split("\t") for it in lines)
    assert (facts["partitions"], facts["replicas"]) == ("4", "0")
    assert facts[f"partition {blocked}"].startswith(f"backlog {backlog}; oldest ")
    assert facts[f"partition {blocked}"].endswith(f"key {hot}; window 8 of 8 (full); replica none")


def test_partitions_by_document_have_the_id_as_their_key(deploy):
    subject = "{stream}.{collection}.{operation}.{partition:2}"
    deployment = deploy(collections=("users",), NATS_SUBJECT=subject)
    deployment.start_ready()
    deployment.db.users.insert_one({"_id": "first"})
    with RunningWorker(deployment) as worker:
        worker.wait_for(["first"])
    deployment.db.users.insert_many({"_id": it} for it in range(6))  # 0 to 3 share a partition
    shown = _wait_for_show(deployment, lambda it: it["backlog"] == 6)
    found = {it["oldest_change"]["key"]: it["backlog"] for it in shown["by_partition"]}
    assert found == {"0": 4, "4": 2}
