"""Upgrades and rollbacks: the last release and this one resume from each other's state."""

import json
import random
import time
from datetime import UTC, datetime

import pytest
from tests.support.cluster import SIZE, Cluster
from tests.support.jetstream import ask_jetstream, count_events, read_messages
from tests.support.released import LAST_RELEASE, released_version
from tests.support.soak import SOAK
from tests.support.waiting import wait_until

_DOCUMENTS = 500

_THREE_STREAMS = """
[[collections]]
match = ["c0", "c1"]
nats_stream_name = "documents"
nats_payload = "document"
nats_kv_bucket = "{collection}"
mongo_snapshot = "when_needed"

[[collections]]
match = ["c2", "c3", "c4"]
nats_stream_name = "initial"
mongo_snapshot = "initial"
"""


@pytest.mark.parametrize(("seed", "rounds"), [(1, 1), pytest.param(2, 10, marks=SOAK)])
def test_a_rolling_upgrade_and_rollback_of_mnc_causes_no_loss_or_duplicates(
    deploy, tmp_path, seed, rounds
):
    """The instances of a cluster are stopped or killed and replaced one by one, during writes."""
    rng = random.Random(seed)
    released = released_version(LAST_RELEASE)
    deployment = deploy()
    cluster = Cluster(deployment, folder=tmp_path, instances=0)
    for number in range(SIZE):
        cluster.start(number, **released)
    cluster.wait_working()
    with deployment.writer(seed=seed) as writer:
        for _ in range(rounds):
            for version in ({}, released):
                for number in rng.sample(range(SIZE), SIZE):
                    rng.choice((cluster.kill, cluster.stop))(number)
                    cluster.start(number, **version)
                    cluster.wait_working()
                    cluster.wait_whole()
    assert len(cluster.groups_entered()) == 1
    _assert_verified(deployment, tmp_path)
    deployment.finish(writer.possible_events)


def _assert_verified(deployment, folder):
    """Assert that `mnc verify` finds each collection equal to its events."""
    done = deployment.run("verify", "--json", "--state-dir", str(folder / "verify"), timeout_s=120)
    results = [json.loads(line)["result"] for line in done.stdout.splitlines()]
    assert results == ["equal"] * len(deployment.collections), (done.stdout, done.stderr)


@pytest.mark.short_timers("quiet checkpoints")
def test_the_last_release_resumes_idle_collections_after_a_rollback(deploy):
    """After a kill, the positions of idle collections are only in one shared MongoDB document."""
    names = tuple(f"c{number}" for number in range(25))
    deployment = deploy(collections=names)
    connector = deployment.start_ready()
    checkpoints = deployment.db.cs_resume_tokens

    def extended_until():
        document = checkpoints.find_one({"_id": {"kind": "extensions"}}) or {}
        entries = document.get("extensionsByProcess", {}).values()
        return max((it["token"] for entry in entries for it in entry["until"]), default=None)

    wait_until(extended_until, timeout_s=100, what="checkpoints to be extended")
    connector.kill()
    with deployment.writer(seed=6) as writer:
        assert deployment.start_ready(**released_version(LAST_RELEASE)).terminate() == 0
        deployment.start_ready()
    deployment.finish(writer.possible_events)


def _changed(deployment, collection, operation):
    prefix = f"{deployment.stream}.{collection}.{operation}."
    return [
        int(it.subject.removeprefix(prefix))
        for it in read_messages(deployment.nats_url, deployment.stream)
        if it.subject.startswith(prefix)
    ]


def test_a_running_snapshot_and_a_pause_survive_an_upgrade_and_a_rollback(deploy, tmp_path):
    """The snapshot keeps its filter and progress across versions, and no KV bucket is rebuilt."""
    deployment = deploy(
        collections=("users", "orders"),
        NATS_PAYLOAD="document",
        NATS_KV_BUCKET="kv_{collection}",
        MONGO_SNAPSHOT="when_needed",
    )
    released = released_version(LAST_RELEASE)
    connector = deployment.start_ready(**released)

    def buckets():
        infos = (
            ask_jetstream(deployment.nats_url, f"STREAM.INFO.KV_kv_{name}")
            for name in ("users", "orders")
        )
        return [info["config"]["sources"] for info in infos if "config" in info]

    def count_read():
        return len(_changed(deployment, "users", "read"))

    wait_until(lambda: len(buckets()) == 2, timeout_s=30, what="the buckets")
    for name in ("users", "orders"):  # after the snapshots that fill the buckets
        wait_until(lambda: _has_ended(deployment, name), timeout_s=30, what=name)  # noqa: B023
    sources = buckets()
    deployment.db.users.insert_many({"_id": it, "even": it % 2 == 0} for it in range(_DOCUMENTS))
    assert deployment.run("pause", "orders").returncode == 0
    deployment.db.orders.insert_one({"_id": 1})
    query = ("--where", '{"even": true}', "--documents-per-s", "20")
    assert deployment.run("snapshot", "users", *query).returncode == 0
    for version in ({}, released, {}):
        before = count_read()
        wait_until(lambda: count_read() > before, timeout_s=30, what="documents")  # noqa: B023
        connector.kill()
        connector = deployment.start(**version)
    even = list(range(0, _DOCUMENTS, 2))
    wait_until(lambda: count_read() >= len(even), timeout_s=60, what="the snapshot")
    assert _changed(deployment, "orders", "insert") == []
    assert deployment.run("resume", "orders").returncode == 0
    wait_until(lambda: _changed(deployment, "orders", "insert"), timeout_s=30, what="orders")
    assert _changed(deployment, "orders", "insert") == [1]
    assert _changed(deployment, "users", "insert") == list(range(_DOCUMENTS))
    assert _changed(deployment, "users", "read") == even
    assert buckets() == sources
    _assert_verified(deployment, tmp_path)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=SOAK) for it in range(1, 10))])
def test_verify_passes_for_several_streams_after_an_upgrade_and_a_rollback(
    deploy, start_own_nats, tmp_path, seed
):
    """Twelve collections in three streams get writes, snapshots and a rewind between versions."""
    rng, names = random.Random(seed), [f"c{number}" for number in range(12)]
    config = tmp_path / "mnc.toml"
    config.write_text(_THREE_STREAMS)
    deployment = deploy(
        nats_server=start_own_nats(), collections=names[::-1], MNC_CONFIG=str(config)
    )
    released = released_version(LAST_RELEASE)
    connector = deployment.start_ready(**released)
    for version in ({}, released, {}):
        for name in names:
            deployment.db[name].insert_many({"n": number} for number in range(20))
            deployment.db[name].update_many({}, {"$inc": {"n": 1}})
            deployment.db[name].delete_one({})
        copied, rewound = rng.sample(names, 2)
        assert deployment.run("snapshot", copied, "--wait").returncode == 0
        if version:
            assert deployment.run("rewind", rewound, "--ago", "3s").returncode == 0
        rng.choice((connector.kill, connector.terminate))()
        connector = deployment.start_ready(**version)
    _assert_verified(deployment, tmp_path)


def _has_ended(deployment, collection):
    prefix = f"{deployment.stream}.{collection}.snapshotEnd"
    messages = read_messages(deployment.nats_url, deployment.stream)
    return any(it.subject.startswith(prefix) for it in messages)


def test_pending_snapshots_rewinds_and_pauses_survive_an_upgrade(deploy, tmp_path):
    """The last release is killed with unfinished requests, and this one takes over."""
    earlier = released_version(LAST_RELEASE)
    names = ("users", "movies", "orders", "visits")
    deployment = deploy(collections=names)
    connector = deployment.start_ready(**earlier)
    time.sleep(1)  # a rewind begins at a whole second
    since = datetime.now(UTC)
    documents = [{"_id": it, "even": it % 2 == 0} for it in range(_DOCUMENTS)]
    for name in names:
        deployment.db[name].insert_many(documents)
    wait_until(
        lambda: all(len(_changed(deployment, name, "insert")) == _DOCUMENTS for name in names),
        timeout_s=60,
        what="the events",
    )
    query = ("--where", '{"even": true}')
    for command in (
        ("snapshot", "users", *query, "--documents-per-s", "100"),
        ("rewind", "movies", "--to", since.isoformat(), "--no-wait"),
        ("pause", "orders"),
    ):
        assert deployment.run(*command).returncode == 0
    wait_until(lambda: _changed(deployment, "users", "read"), timeout_s=30, what="documents")
    connector.wait_for_log("rewind.began")
    connector.kill()
    for command in (
        ("snapshot", "users", "--documents-per-s", "0"),
        ("snapshot", "visits", *query),
    ):
        assert deployment.run(*command).returncode == 0
    deployment.db.orders.insert_one({"_id": _DOCUMENTS})
    deployment.start()
    even, everything = list(range(0, _DOCUMENTS, 2)), list(range(_DOCUMENTS))
    for name, operation, expected in (
        ("visits", "read", even),
        ("movies", "insert", everything * 2),
        ("users", "read", even + everything),
    ):
        wait_until(
            lambda: len(_changed(deployment, name, operation)) >= len(expected),  # noqa: B023
            timeout_s=60,
            what=name,
        )
        assert _changed(deployment, name, operation) == expected
    assert len(_changed(deployment, "orders", "insert")) == _DOCUMENTS
    assert deployment.run("resume", "orders").returncode == 0
    wait_until(
        lambda: _changed(deployment, "orders", "insert")[_DOCUMENTS:], timeout_s=30, what="orders"
    )
    _assert_verified(deployment, tmp_path)


def test_the_last_release_resumes_from_a_stream_with_outdated_position_markers(deploy):
    """The last release must resume from the newest of a collection's several markers.

    The current version leaves old markers in the stream while a consumer has no subject filter,
    because removing them would cancel that consumer's redeliveries.
    """
    deployment = deploy(collections=["users"])
    url, stream, markers = deployment.nats_url, deployment.stream, []
    consumer = {"stream_name": stream, "config": {"durable_name": "all", "ack_policy": "explicit"}}
    assert "error" not in ask_jetstream(url, f"CONSUMER.CREATE.{stream}.all", consumer)
    for settings in {}, released_version(LAST_RELEASE), {}:
        connector = deployment.start_ready(**settings)
        for _ in range(3):
            deployment.db.users.insert_one({})
            assert deployment.oracle.report(timeout_s=30).is_exact
        connector.kill()
        markers.append(len(read_messages(url, stream)) - count_events(url, stream))
    assert [count > 1 for count in markers] == [True, True, True]
