"""Upgrades and rollbacks: each version of mnc resumes from the state that another has stored."""

import json
import random
import time
from datetime import UTC, datetime

import pytest
from tests.support.cluster import SIZE, Cluster
from tests.support.jetstream import ask_jetstream, count_events, read_messages
from tests.support.released import (
    EACH_RELEASE,
    LAST_RELEASE,
    RELEASES,
    VERSION_0_1,
    WITHOUT_EXTENSIONS,
    WITHOUT_SUPERSEDED_MARKERS,
    released_version,
)
from tests.support.soak import NIGHTLY, SOAK, variants
from tests.support.waiting import wait_until

_OLDEST_ROLLING = "a24e598"
"""The oldest commit from which a rolling upgrade is supported."""

_FIRST_RELEASE = "2947e3a"
"""The first commit whose formats every later version reads."""

_WITHOUT_QUIET_TIMES = "522cdc0"
"""The last commit in which a checkpoint doesn't record since when its collection has been idle.

Running beside a later version, it leaves checkpoints with fields of both, which must stay readable.
"""

_WITHOUT_NUMBERS = "3225ebd"
"""The last commit in which requests have no numbers."""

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


@pytest.mark.parametrize(
    ("commit", "seed", "rounds"),
    [
        (LAST_RELEASE, 1, 1),
        (_OLDEST_ROLLING, 3, 1),
        *(pytest.param(it, 1, 1, marks=NIGHTLY) for it in (*RELEASES[1:], _WITHOUT_QUIET_TIMES)),
        pytest.param(LAST_RELEASE, 2, 10, marks=SOAK),
        pytest.param(VERSION_0_1, 11, 10, marks=SOAK),
        pytest.param(WITHOUT_SUPERSEDED_MARKERS, 9, 10, marks=SOAK),
        pytest.param(WITHOUT_EXTENSIONS, 7, 10, marks=SOAK),
        pytest.param(_OLDEST_ROLLING, 5, 10, marks=SOAK),
        pytest.param(_WITHOUT_QUIET_TIMES, 4, 10, marks=SOAK),
    ],
)
def test_a_rolling_upgrade_and_rollback_of_mnc_causes_no_loss_or_duplicates(
    deploy, tmp_path, commit, seed, rounds
):
    """The instances of a cluster are stopped or killed and replaced one by one, during writes."""
    rng = random.Random(seed)
    released = released_version(commit)
    deployment = deploy()
    # Configure the stream first. Instances of the released version would all do so at once, after
    # which nats-server may store each message twice.
    assert deployment.start_ready(**released).terminate() == 0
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


def test_a_cluster_on_the_first_mnc_release_can_be_upgraded_with_downtime(deploy, tmp_path):
    """The first release has no rolling upgrades. Writes during the downtime are not lost."""
    released = released_version(_FIRST_RELEASE)
    deployment = deploy()
    assert deployment.start_ready(**released).terminate() == 0  # configures the stream, as above
    cluster = Cluster(deployment, folder=tmp_path, instances=0)
    for number in range(SIZE):
        cluster.start(number, **released)
    cluster.wait_working()
    with deployment.writer(seed=5) as writer:
        cluster.wait_whole()
        cluster.kill(0)
        for number in range(1, SIZE):
            cluster.stop(number)
        for number in range(SIZE):
            cluster.start(number)
        cluster.wait_working()
    assert len(cluster.groups_entered()) == 1
    _assert_verified(deployment, tmp_path)
    deployment.finish(writer.possible_events)


@pytest.mark.parametrize(
    ("commit", "how"),
    [
        (LAST_RELEASE, "kill"),
        (WITHOUT_EXTENSIONS, "kill"),
        (WITHOUT_EXTENSIONS, "terminate"),
        *variants(*((it, "kill") for it in RELEASES[1:-1])),
    ],
)
@pytest.mark.short_timers("quiet checkpoints")
def test_an_older_mnc_version_resumes_idle_collections_after_a_rollback(deploy, commit, how):
    """The current version saves the positions of all idle collections in one MongoDB document.

    Some older versions read only each collection's own checkpoint, so a clean shutdown updates
    those too. No event may be lost or duplicated, whether mnc was shut down or killed.
    """
    names = tuple(f"c{number}" for number in range(25))
    deployment = deploy(collections=names)
    connector = deployment.start_ready()
    checkpoints = deployment.db.cs_resume_tokens

    def extended_until():
        document = checkpoints.find_one({"_id": {"kind": "extensions"}}) or {}
        entries = document.get("extensionsByProcess", {}).values()
        return max((it["token"] for entry in entries for it in entry["until"]), default=None)

    wait_until(extended_until, timeout_s=100, what="checkpoints to be extended")
    getattr(connector, how)()
    if how == "terminate":
        oldest = min(deployment.checkpoint_document(name)["token"] for name in names)
        assert oldest >= extended_until()
    with deployment.writer(seed=6) as writer:
        assert deployment.start_ready(**released_version(commit)).terminate() == 0
        deployment.start_ready()
    deployment.finish(writer.possible_events)


def _changed(deployment, collection, operation):
    prefix = f"{deployment.stream}.{collection}.{operation}."
    return [
        int(it.subject.removeprefix(prefix))
        for it in read_messages(deployment.nats_url, deployment.stream)
        if it.subject.startswith(prefix)
    ]


@pytest.mark.parametrize("commit", EACH_RELEASE)
def test_a_running_snapshot_and_a_pause_survive_an_upgrade_and_a_rollback(deploy, tmp_path, commit):
    """The snapshot keeps its filter and progress across versions, and no KV bucket is rebuilt."""
    deployment = deploy(
        collections=("users", "orders"),
        NATS_PAYLOAD="document",
        NATS_KV_BUCKET="kv_{collection}",
        MONGO_SNAPSHOT="when_needed",
    )
    released = released_version(commit)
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


@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=SOAK) for it in range(1, 10))])
@pytest.mark.parametrize("commit", [LAST_RELEASE, *variants(*RELEASES[1:])])
def test_verify_passes_for_several_streams_after_an_upgrade_and_a_rollback(
    deploy, start_own_nats, tmp_path, seed, commit
):
    """Twelve collections in three streams get writes, snapshots and a rewind between versions."""
    rng, names = random.Random(seed), [f"c{number}" for number in range(12)]
    config = tmp_path / "mnc.toml"
    config.write_text(_THREE_STREAMS)
    deployment = deploy(
        nats_server=start_own_nats(), collections=names[::-1], MNC_CONFIG=str(config)
    )
    released = released_version(commit)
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


def test_an_older_mnc_version_finishes_a_filtered_snapshot_after_a_rollback(deploy, tmp_path):
    """The older version keeps the `--where` filter, and publishes each matching document once."""
    deployment = deploy(collections=("users",))
    connector = deployment.start_ready()
    documents = [{"_id": it, "even": it % 2 == 0} for it in range(_DOCUMENTS)]
    deployment.db.users.insert_many(documents)
    query = ("--where", '{"even": true}', "--documents-per-s", "100")
    assert deployment.run("snapshot", "users", *query).returncode == 0
    wait_until(lambda: _changed(deployment, "users", "read"), timeout_s=30, what="documents")
    connector.kill()
    deployment.start_ready(**released_version(_WITHOUT_QUIET_TIMES))
    even = list(range(0, _DOCUMENTS, 2))
    wait_until(
        lambda: len(_changed(deployment, "users", "read")) >= len(even), timeout_s=60, what="users"
    )
    deployment.db.users.insert_one({"_id": _DOCUMENTS})
    wait_until(
        lambda: _DOCUMENTS in _changed(deployment, "users", "insert"), timeout_s=30, what="the last"
    )
    assert _changed(deployment, "users", "read") == even
    _assert_verified(deployment, tmp_path)


def test_pending_snapshots_rewinds_and_pauses_survive_an_upgrade(deploy, tmp_path):
    """An older mnc version is killed with unfinished requests, and the new one takes over."""
    earlier = released_version(_WITHOUT_NUMBERS)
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


@pytest.mark.parametrize(
    ("commit", "keeps_them"),
    [(LAST_RELEASE, True), (VERSION_0_1, True), (WITHOUT_SUPERSEDED_MARKERS, False)],
)
def test_an_older_mnc_version_resumes_from_a_stream_with_outdated_position_markers(
    deploy, commit, keeps_them
):
    """An older version must resume from the newest of a collection's several markers.

    The current version leaves old markers in the stream while a consumer has no subject filter,
    because removing them would cancel that consumer's redeliveries.
    """
    deployment = deploy(collections=["users"])
    url, stream, markers = deployment.nats_url, deployment.stream, []
    consumer = {"stream_name": stream, "config": {"durable_name": "all", "ack_policy": "explicit"}}
    assert "error" not in ask_jetstream(url, f"CONSUMER.CREATE.{stream}.all", consumer)
    for settings in {}, released_version(commit), {}:
        connector = deployment.start_ready(**settings)
        for _ in range(3):
            deployment.db.users.insert_one({})
            assert deployment.oracle.report(timeout_s=30).is_exact
        connector.kill()
        markers.append(len(read_messages(url, stream)) - count_events(url, stream))
    assert [count > 1 for count in markers] == [True, keeps_them, True]


@pytest.mark.short_timers("markers")
def test_an_upgrade_removes_outdated_position_markers_left_by_an_older_version(deploy):
    """Version 0.1.0 lets markers accumulate up to a limit for each collection.

    After the upgrade, only the newest marker of each collection remains in the stream.
    """
    deployment = deploy(collections=["users", "movies"])
    url, stream = deployment.nats_url, deployment.stream
    connector = deployment.start_ready(**released_version(VERSION_0_1))
    # Each collection stays below the old limit, but exceeds the new budget on its own, because the
    # first cleanup may begin before the other collection has started.
    for count, name in enumerate(["users", "movies"] * 12, 1):
        deployment.db[name].insert_one({})
        wait_until(lambda count=count: count_events(url, stream) == count, what="the event")
    connector.terminate()
    assert len(read_messages(url, stream)) > 2 * 24
    deployment.start_ready()
    wait_until(lambda: len(read_messages(url, stream)) == 24 + 2, what="the cleanup")
    deployment.db.users.insert_one({})
    deployment.finish(25)
