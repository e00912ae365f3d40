"""Routine operations fire no alert, and are never reported as data loss, not even briefly."""

import re
from contextlib import contextmanager, suppress

import httpx
import pytest
from tests.support.alerts import fired, scrape
from tests.support.mongo_cluster import mongo_cluster
from tests.support.nats_cluster import NODES, NatsCluster
from tests.support.waiting import wait_until
from tests.support.worker import RunningWorker

from mnc.problems import KINDS, Readiness

pytestmark = pytest.mark.short_timers("problems", "watches", "requests", "retirements", "retries")

_INTERRUPTIONS = {
    *(code for code, kind in KINDS.items() if kind.readiness is not Readiness.UNAFFECTED),
    *("instance_silent", "checkpoint_failing"),
}
"""What a restart may cause for a few seconds."""


def _problems_in(scrapes):
    """Return the codes of the problems that can fire an alert."""
    present = " ".join(name for it in scrapes for name, value in it.items() if value)
    return set(re.findall(r'code="(\w+)",severity="(?:critical|warning)"', present))


@contextmanager
def _without_alerts(scene, *, briefly=frozenset()):
    """Scrape every second. Only the problems in `briefly` may appear."""
    scrapes = []

    def scrape_all():
        found = {}
        instances = dict(scene.cluster.instances) if scene.cluster else {0: scene.instance}
        for number, instance in instances.items():
            with suppress(httpx.TransportError):
                found |= scrape(instance, f"mnc-{number}")
        scrapes.append(found)

    stop = scene.repeat(scrape_all, every_s=1)
    yield
    end = len(scrapes)
    wait_until(
        lambda: len(scrapes) > end + 4 and not _problems_in(scrapes[-4:]),
        timeout_s=60,
        what="all problems to end",
    )
    stop()
    assert _problems_in(scrapes) <= briefly
    assert fired(scrapes, scene.folder, interval_s=1) == set()


def _write(scene):
    scene.db.users.insert_one({})
    assert scene.deployment.oracle.report(timeout_s=60).is_exact


def test_a_rolling_restart_of_mnc_with_new_settings_fires_no_alert(scene):
    """The settings of the instances differ during the rollout, but too briefly for an alert."""
    scene.deploy(collections=("users", "movies"), RAFT_ELECTION_TIMEOUT_S="3").start_cluster()
    cluster = scene.cluster
    with _without_alerts(scene, briefly={*_INTERRUPTIONS, "settings_differ"}):
        for number in range(3):
            cluster.stop(number)
            cluster.start(number, MONGO_EXCLUDE_FIELDS="ssn").wait_ready()
            _write(scene)


@pytest.mark.nightly
def test_a_rolling_restart_of_nats_fires_no_alert(scene):
    servers = NatsCluster(scene.start_nats)
    scene.deploy(nats_server=servers, NATS_STREAM_REPLICAS="3").start()
    with _without_alerts(scene, briefly=_INTERRUPTIONS):
        for name in NODES:
            servers.stop(name)
            servers.come_back(name)
            servers.wait_replicated(scene.deployment.stream)
            _write(scene)


@pytest.mark.nightly
def test_a_rolling_restart_of_mongodb_fires_no_alert(scene):
    servers = scene.cleanup.enter_context(mongo_cluster(scene.folder / "mongodb"))
    scene.deploy(mongod=servers).start()
    with _without_alerts(scene, briefly=_INTERRUPTIONS):
        for name in [*servers.secondaries(), servers.primary()]:
            servers.kill(name)
            servers.come_back(name)
            servers.wait_whole()
            _write(scene)


@pytest.mark.nightly
def test_a_short_pause_and_a_running_snapshot_fire_no_alert(scene):
    """`mnc pause` and `mnc snapshot` are routine operations, so neither counts as a problem."""
    scene.deploy().start()
    with _without_alerts(scene):
        scene.run("pause", "users")
        scene.db.users.insert_many({} for _ in range(1000))
        scene.instance.run_for(2)
        scene.run("resume", "users")
        scene.run("snapshot", "users", "--documents-per-s", "5")  # it outlasts the test
        scene.instance.wait_for_log("snapshot.began")


def test_normal_expiry_of_messages_fires_no_alert(scene):
    """Events and position markers that expire from the stream are not reported as data loss.

    Messages first expire while mnc runs. The test then stops mnc, purges the stream as if all
    remaining messages had expired, and starts mnc again.
    """
    scene.deploy(collections=("users", "movies"), NATS_STREAM_MAX_AGE="3s").start()
    scene.db.movies.insert_one({})
    scene.add_consumer("quiet", f"{scene.deployment.stream}.orders.>")
    with _without_alerts(scene):
        scene.instance.run_for(4)
        scene.add_consumer("only-markers-are-pending", "")
        scene.instance.run_for(4)
        scene.ask_stream("CONSUMER.DELETE", name="only-markers-are-pending")
        assert scene.instance.terminate() == 0
        scene.ask_stream("STREAM.PURGE")
        scene.db.users.insert_one({})
        scene.start()


@pytest.mark.nightly
def test_the_backlog_of_a_nightly_consumer_fires_no_alert(scene):
    """An idle consumer's backlog fires no alert while the stream is far below its size limit.

    A consumer that runs only once a night normally has such a backlog.
    """
    scene.deploy(NATS_STREAM_MAX_BYTES="100MiB").start()
    with _without_alerts(scene):
        scene.add_consumer("nightly", f"{scene.deployment.stream}.users.>")
        scene.db.users.insert_many({"text": "x" * 10_000} for _ in range(200))
        wait_until(lambda: scene.workers().get("nightly", {}).get("backlog") == 201, what="events")


@pytest.mark.nightly
def test_a_new_worker_that_starts_with_almost_expired_events_fires_no_alert(scene):
    """A new consumer that is catching up must not trigger the alert about expiring events.

    The consumer is a worker, a service built on mnc's client library. The stream keeps events for
    40 s, and the worker starts on a backlog that is already 36 s old.
    """
    scene.deploy(NATS_STREAM_MAX_AGE="40s").start()
    stop = scene.repeat(lambda: scene.db.users.insert_one({}), every_s=0.5)
    scene.instance.run_for(36)
    # To count as catching up, the worker has to gain a second between two looks, which are a second
    # apart here. It handles three seconds' writes at once, so that its round trips hardly matter.
    catching_up = RunningWorker(scene.deployment, concurrency=6, handler_s=0.7)
    with catching_up as worker, _without_alerts(scene):
        scene.db.users.insert_one({"_id": "last"})
        worker.wait_for(["last"])
        stop()


@pytest.mark.nightly
def test_adding_and_removing_a_cluster_instance_fires_no_alert(scene):
    """A fourth instance joins and then stops. It is reported as missing, but only briefly."""
    scene.deploy().start_cluster()
    with _without_alerts(scene, briefly=_INTERRUPTIONS):
        scene.cluster.start(3).wait_ready()
        scene.cluster.stop(3)
        wait_until(lambda: "instance_silent" in scene.web_ui(), what="the missing instance")


@pytest.mark.nightly
def test_creating_and_dropping_collections_fires_no_alert(scene):
    """Five collections that match the watched glob `tenant_*` are created and dropped at once."""
    scene.deploy(MONGO_WATCH_COLLECTIONS="users,tenant_*").start()
    with _without_alerts(scene):
        for number in range(5):
            scene.db[f"tenant_{number}"].insert_one({})
            scene.db[f"tenant_{number}"].drop()
        retired = lambda: len(scene.instance.log("discovery.released")) == 5  # noqa: E731
        wait_until(retired, timeout_s=90, what="the retirements")


def test_a_denied_request_to_list_consumers_is_reported_and_not_repeated(scene):
    """`mnc` lists the stream's consumers to monitor them, but its NATS user may not do so here.

    nats-server logs every denied request, so retries would flood its log. `mnc status` names the
    missing permission, and no alert fires.
    """
    own = (
        '{user: mnc, password: "a-password", permissions: {publish: {deny: "$JS.API.CONSUMER.>"}}}'
    )
    users = f"authorization: {{users: [{own}, {{user: test, password: test}}]}}\nno_auth_user: test"
    login = {"NATS_USER": "mnc", "NATS_PASSWORD": "a-password"}
    scene.deploy(nats_server=scene.start_nats(extra_config=users), **login).start()
    with _without_alerts(scene):
        scene.add_consumer("invoicing", "")
        wait_until(lambda: "consumers_unknown" in scene.web_ui(), what="the missing permission")
    assert "CONSUMER.LIST" in scene.status()[1]["consumers_unknown"]
    assert scene.nats.log_path.read_text().count("CONSUMER.LIST") == 1
