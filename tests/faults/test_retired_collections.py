"""mnc retires a dropped collection: it deletes the collection's checkpoint and position marker."""

import json

import pytest
from tests.support.cluster import Cluster
from tests.support.deployment import TOKENS
from tests.support.jetstream import ask_jetstream, read_messages
from tests.support.waiting import wait_until

pytestmark = pytest.mark.short_timers("retirements")

_RETIRED_S = 120


def _markers(deployment):
    """Return the names of the collections that have a position marker."""
    query = {"subjects_filter": f"{deployment.stream}_position.*"}
    info = ask_jetstream(deployment.nats_url, f"STREAM.INFO.{deployment.stream}", query)
    names = {subject.partition(".")[2] for subject in info["state"].get("subjects", ())}
    return {name for name in names if "released" not in name}


def _wait_until_only(deployment, *names):
    """Wait until no other collection has a checkpoint or a marker."""

    def is_retired():
        checkpoints = set(deployment.db[TOKENS].distinct("_id.collection")) - {""}
        return checkpoints == _markers(deployment) == set(names)

    wait_until(is_retired, timeout_s=_RETIRED_S, what="the retirement of the dropped collections")


def _insert(deployment, *names):
    for name in names:
        deployment.db[name].insert_many({"n": number} for number in range(5))
    return 5 * len(names)


def test_a_stale_leader_causes_no_duplicates_after_dropped_collections_are_cleaned_up(
    deploy, tmp_path
):
    """A frozen mnc leader wakes up after collections were dropped and recreated without it.

    Meanwhile, the other instances have deleted the checkpoints and markers of the dropped
    collections, so those no longer show what was published. The old leader, which still has its
    outdated positions, must not publish any event a second time.
    """
    tenants = [f"tenant_{number}" for number in range(6)]
    deployment = deploy(collections=tenants, MONGO_WATCH_COLLECTIONS="tenant_*")
    cluster = Cluster(deployment, folder=tmp_path)
    for instance in cluster.instances.values():
        instance.wait_ready(timeout_s=60)
    events = _insert(deployment, *tenants)
    assert deployment.oracle.report(timeout_s=60).is_exact
    stale = cluster.instances[cluster.leader()]
    stale.pause()
    events += _insert(deployment, *tenants)
    for name in tenants[1:-1]:
        deployment.db.drop_collection(name)
    deployment.db[tenants[-1]].rename("archive")
    _wait_until_only(deployment, tenants[0])
    for instance in cluster.instances.values():
        if instance is not stale:
            assert "tenant_1" not in str(instance.collections())
            assert "tenant_1" not in instance.get("/metrics").text
    events += _insert(deployment, *tenants[:3])
    stale.resume()
    events += _insert(deployment, *tenants)
    deployment.finish(events)


@pytest.mark.nightly
def test_a_dropped_collection_keeps_its_warnings_and_accepts_commands_after_cleanup(
    deploy, tmp_path
):
    """Deleting a dropped collection's checkpoint hides no warning and breaks no command.

    mnc deletes the checkpoint because the collection was watched only through a glob. `mnc status`
    must still warn that the collection has a dead letter. Commands such as `mnc pause` still accept
    the collection's name, so scripts keep working.
    """
    deployment = deploy(
        collections=["tenant_1"],
        MONGO_WATCH_COLLECTIONS="tenant_*",
        MONGO_WATCH_OPERATIONS="insert,update,replace,delete",
        NATS_OVERSIZE="deadletter",
    )
    instances = list(Cluster(deployment, folder=tmp_path).instances.values())
    for instance in instances:
        instance.wait_ready(timeout_s=60)
    tenant = deployment.db.tenant_1
    tenant.insert_many([{"_id": "old"}, {"_id": "large", "text": "x" * 2**21}])
    wait_until(lambda: _inserted(deployment) == ["old"], timeout_s=60, what="the first event")
    tenant.drop()
    _wait_until_only(deployment)

    metrics = "".join(it.get("/metrics").text for it in instances)
    assert 'mnc_events_dead_lettered_total{collection="tenant_1"' in metrics
    for instance in instances:
        status = instance.get("/status").json()
        assert status["collections"] == status["other_collections"] == []
        (retired,) = status["released_collections"]
        assert retired["dead_letters"] == 1
        codes = {it["code"] for it in instance.get("/page.json?events=off").json()["troubles"]}
        assert codes - {"collection_missing"} == {"dead_letters"}  # the glob now matches nothing
    shown = deployment.run("status", "--url", str(instances[0].get("/status").url)).stdout
    assert "warning\t1 dead letter" in shown
    assert "released collections\ttenant_1\treleased" in shown

    verified = deployment.run("verify", "tenant_1", "--json", "--state-dir", str(tmp_path / "v"))
    difference, _ = map(json.loads, verified.stdout.splitlines())
    assert (difference["result"], difference["id"]) == ("extra", "old")
    assert "tenant_1 was dropped or doesn't exist yet" in verified.stderr
    assert deployment.run("pause", "tenant_*").returncode == 2
    assert deployment.run("rewind", "tenant_1", "--ago", "1s").returncode == 0
    assert deployment.run("pause", "tenant_1").returncode == 0
    tenant.insert_one({"_id": "new"})
    assert deployment.run("snapshot", "tenant_3", "--wait").returncode == 1
    assert _inserted(deployment) == ["old"]
    assert deployment.run("resume", "tenant_1").returncode == 0
    wait_until(lambda: _inserted(deployment) == ["old", "new"], timeout_s=60, what="the new event")


@pytest.mark.nightly
def test_commands_reject_a_misspelt_collection_but_accept_a_dropped_one(deploy, tmp_path):
    """Commands distinguish a dropped collection from a name that never existed.

    Both names match the watched glob, and neither has a checkpoint. The typo must fail, or a script
    such as `mnc pause ordres && migrate` would continue with nothing paused. The dropped
    collection's name must still work, because the collection may be recreated.
    """
    deployment = deploy(collections=["tenant_1"], MONGO_WATCH_COLLECTIONS="tenant_*")
    connector = deployment.start_ready()
    for name in ("tenant_2", "tenant_1"):
        deployment.db[name].insert_one({"_id": "old"})
    wait_until(lambda: _inserted(deployment) == ["old"], timeout_s=60, what="the first event")
    for name in ("tenant_1", "tenant_2"):
        deployment.db[name].drop()
    _wait_until_only(deployment)
    connector.kill()

    verify = ("verify", "--state-dir", str(tmp_path / "v"))
    for command in (["pause"], ["resume"], ["snapshot"], ["rewind", "--ago", "1s"], verify):
        done = deployment.run(*command, "tenant_l")
        assert (done.returncode, "tenant_l isn't watched" in done.stderr) == (1, True), command
    assert deployment.checkpoint_document("tenant_l") is None

    expired = {"filter": f"{deployment.stream}.tenant_2.>"}
    ask_jetstream(deployment.nats_url, f"STREAM.PURGE.{deployment.stream}", expired)
    assert deployment.run("pause", "--no-wait", "tenant_2").returncode == 0
    deployment.db[TOKENS].update_many({}, {"$unset": {"release.recent": ""}})
    deployment.db.create_collection("tenant_new")
    assert deployment.run("pause", "--no-wait", "tenant_1", "tenant_new").returncode == 0


def _inserted(deployment):
    prefix = f"{deployment.stream}.tenant_1.insert."
    subjects = (it.subject for it in read_messages(deployment.nats_url, deployment.stream))
    return [it.removeprefix(prefix) for it in subjects if it.startswith(prefix)]


@pytest.mark.nightly
def test_the_kv_bucket_of_a_dropped_collection_is_emptied_and_refilled_on_recreation(deploy):
    """The KV bucket that mirrors a collection must follow a drop that happened while mnc was down.

    The whole database is dropped. The collection is recreated only after mnc has cleaned up its
    state for the dropped one.
    """
    deployment = deploy(
        collections=(),
        NATS_KV_BUCKET="{collection}",
        NATS_PAYLOAD="document",
        MONGO_SNAPSHOT="when_needed",
    )
    database = deployment.client[f"{deployment.database}_acme"]
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = f"{deployment.database}_*.orders"

    def keys():
        streams = ask_jetstream(deployment.nats_url, "STREAM.NAMES")["streams"]
        return {
            message.subject.rpartition(".")[2]
            for name in streams
            if name.startswith("KV_") and deployment.database in name
            for message in read_messages(deployment.nats_url, name)
            if "KV-Operation" not in message.headers and "=" not in message.subject
        }

    try:
        connector = deployment.start_ready()
        database.orders.insert_one({"_id": "old"})
        wait_until(lambda: keys() == {"old"}, timeout_s=60, what="the document in the bucket")
        connector.kill()
        deployment.client.drop_database(database.name)
        connector = deployment.start_ready()
        _wait_until_only(deployment)
        assert keys() == set()
        assert connector.collections() == []
        assert connector.troubles() == []
        connector.kill()
        database.orders.insert_one({"_id": "new"})
        deployment.start_ready()
        wait_until(lambda: keys() == {"new"}, timeout_s=60, what="the new document in the bucket")
    finally:
        deployment.client.drop_database(database.name)
