"""The incidents of the drill. Each function causes one, yields, and then repairs it."""

import json
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from tests.injection import proxy
from tests.injection.faults import Heal, Throttle
from tests.support.credentials import Authority
from tests.support.jetstream import ask_jetstream, change_stream
from tests.support.nats_cluster import NatsCluster
from tests.support.nats_reader import request
from tests.support.servers import reload
from tests.support.waiting import wait_until
from tests.support.worker import RunningWorker


class Incident(NamedTuple):
    play: Callable
    code: str
    says: str
    """A part of the problem's line in `mnc status`."""
    is_ready: bool = True
    check_fails: bool = False
    has_notice: bool = True
    """False if NATS can't store one, or if the problem is only informational."""
    may_begin_as: str = ""
    """The code of an earlier symptom. A collection gets only one notice that it has stopped."""
    is_in_ci: bool = False


INCIDENTS = []

_OUTAGE = {"is_ready": False, "check_fails": True}


def incident(*arguments, **expected):
    return lambda play: INCIDENTS.append(Incident(play, *arguments, **expected))


def _write_megabytes(scene, count):
    scene.db.users.insert_many({"text": "x" * 10_000} for _ in range(count * 100))


# --- NATS ----------------------------------------------------------------------------------------


@incident("stream_full", "NATS_STREAM_MAX_BYTES", **_OUTAGE, is_in_ci=True)
def full_stream(scene):
    scene.deploy().start()
    change_stream(scene.nats.url, scene.deployment.stream, max_bytes=2**20)
    _write_megabytes(scene, 2)
    yield
    change_stream(scene.nats.url, scene.deployment.stream, max_bytes=-1)


@incident("stream_full", "the server", **_OUTAGE, has_notice=False)
def full_server(scene):
    server = scene.start_nats(extra_config="jetstream: {max_file_store: 1MB}")
    scene.deploy(nats_server=server, NATS_NOTICES="false").start()
    _write_megabytes(scene, 2)
    yield
    server.stop()
    scene.start_nats(server.data_dir, port=server.port)


@incident("bucket_out_of_sync", "users", is_ready=False)
def full_bucket(scene):
    bucket = {"NATS_KV_BUCKET": "{collection}", "NATS_PAYLOAD": "document"}
    scene.deploy(**bucket, MONGO_SNAPSHOT="when_needed").start()
    scene.instance.wait_for_log("kv.bucket_created")
    change_stream(scene.nats.url, "KV_users", max_bytes=100_000)
    _write_megabytes(scene, 1)
    yield
    change_stream(scene.nats.url, "KV_users", max_bytes=-1)


def _users(*, password="first-password", denied="nothing"):  # noqa: S107
    own = f'{{user: mnc, password: "{password}", permissions: {{publish: {{deny: "{denied}"}}}}}}'
    return f"authorization: {{users: [{own}, {{user: test, password: test}}]}}\nno_auth_user: test"


_LOGIN = {"NATS_USER": "mnc", "NATS_PASSWORD": "first-password"}


def _start_with_login(scene):
    scene.deploy(nats_server=scene.start_nats(extra_config=_users()), **_LOGIN).start()


@incident("nats_rejects", "denies publishing", **_OUTAGE)
def nats_permission_revoked(scene):
    _start_with_login(scene)
    reload(scene.nats, _users(denied=f"{scene.deployment.stream}.>"))
    scene.db.users.insert_one({})
    yield
    reload(scene.nats, _users())


@incident("nats_unreachable", "NATS_PASSWORD", check_fails=True, has_notice=False, is_in_ci=True)
def nats_password_changed_while_nothing_is_written(scene):
    _start_with_login(scene)
    reload(scene.nats, _users(password="second-password"))  # noqa: S106
    yield
    reload(scene.nats, _users())


@incident("nats_unreachable", "renew it", **_OUTAGE, has_notice=False)
def nats_certificate_expired(scene):
    authority = Authority(scene.folder / "ca")
    expired = authority.issue("127.0.0.1", not_after=datetime.now(UTC) - timedelta(days=1))
    server = scene.start_nats(extra_config=expired.server_config(authority.path))
    scene.deploy(nats_server=server, NATS_TLS_CA_FILE=str(authority.path))
    scene.instance = scene.deployment.start()
    yield
    reload(server, authority.issue("127.0.0.1").server_config(authority.path))


@incident("stream_unavailable", "missing NATS servers", **_OUTAGE, has_notice=False)
def no_nats_quorum(scene):
    servers = NatsCluster(scene.start_nats)
    scene.deploy(nats_server=servers, NATS_STREAM_REPLICAS="3").start()
    servers.wait_replicated(scene.deployment.stream)
    followers = servers.followers(scene.deployment.stream)
    for name in followers:
        servers.kill(name)
    scene.db.users.insert_one({})
    yield
    for name in followers:
        servers.come_back(name)


@incident("single_replica", "NATS_STREAM_REPLICAS=3")
def one_nats_server_started_late(scene):
    # The remedy reaches every stream that mnc made, even the bucket of a paused collection.
    servers = NatsCluster(scene.start_nats, late=["n3"])
    buckets = {"NATS_KV_BUCKET": "{collection}", "NATS_PAYLOAD": "document"}
    buckets |= {"MONGO_SNAPSHOT": "when_needed"}
    scene.deploy(nats_server=servers, collections=["users", "movies"], **buckets).start()
    scene.db.users.insert_one({"text": "x" * 2**21})
    stream = scene.deployment.stream
    made = [stream, f"{stream}_notices", f"OBJ_{stream}_payloads", "KV_users", "KV_movies"]

    def have_replicas(count):
        listed = ask_jetstream(servers.url, "STREAM.LIST").get("streams") or ()
        found = {info["config"]["name"]: info["config"]["num_replicas"] for info in listed}
        return found == dict.fromkeys(made, count)

    servers.join("n3")
    yield
    wait_until(lambda: have_replicas(1), what="all streams")
    scene.run("pause", "movies")
    scene.restart(NATS_STREAM_REPLICAS="3")
    wait_until(lambda: have_replicas(3), timeout_s=90, what="the replicas")
    for name in made:
        servers.wait_replicated(name)
    scene.run("resume", "movies")


def _without_a_nats_server(scene, fault, *, of_leader=False):
    servers = NatsCluster(scene.start_nats)
    scene.deploy(nats_server=servers, NATS_STREAM_REPLICAS="3").start()
    stream = scene.deployment.stream
    servers.wait_replicated(stream)
    name = servers.leader(stream) if of_leader else servers.followers(stream)[0]
    fault(servers, name)
    yield
    assert f"offline: {name}" in scene.status()[1]["replica_offline"]
    servers.come_back(name)


@incident("replica_offline", "2 of 3 replicas")
def one_nats_server_stopped(scene):
    yield from _without_a_nats_server(scene, NatsCluster.stop)


@incident("replica_offline", "2 of 3 replicas")
def one_nats_server_crashed(scene):
    yield from _without_a_nats_server(scene, NatsCluster.kill)


@incident("replica_offline", "2 of 3 replicas")
def one_nats_server_crashed_as_the_leader(scene):
    yield from _without_a_nats_server(scene, NatsCluster.kill, of_leader=True)


@incident("lag_high", "link to NATS")
def hot_collection_on_a_slow_link(scene):
    scene.deploy()
    link = scene.cleanup.enter_context(proxy.threaded(scene.nats.port))
    scene.instance = scene.deployment.start_ready(NATS_SERVER_URL=proxy.nats_url(link.port))
    link.inject(Throttle(bytes_per_s=100_000))
    _write_megabytes(scene, 30)
    yield
    assert scene.instance.get("/health").json()["nats"] == "UP"
    link.inject(Heal())


@incident("stream_lost", "mnc snapshot")
def stream_deleted_while_nothing_is_written(scene):
    scene.deploy().start()
    scene.ask_stream("STREAM.DELETE")
    yield
    scene.run("snapshot", "users", "--wait")


@incident("stream_unavailable", "no longer exists")
def stream_deleted_during_a_pause(scene):
    scene.deploy().start()
    scene.run("pause", "users")
    wait_until(lambda: scene.instance.get("/status").json()["streams"], what="the stream's usage")
    scene.ask_stream("STREAM.DELETE")
    yield
    scene.run("resume", "users")
    assert json.loads(scene.run("dismiss", "users", "--json").stdout)["dismissed"] == "stream_lost"


@incident("events_repeated", "mnc dismiss")
def marker_purged_after_a_crash(scene):
    scene.deploy(CHECKPOINT_INTERVAL_S="8").start()
    scene.db.users.insert_one({})
    wait_until(lambda: scene.instance.counted("events_published") == 2, what="the event")
    scene.instance.kill()
    scene.ask_stream("STREAM.PURGE")
    change_stream(scene.nats.url, scene.deployment.stream, duplicate_window=10**8)
    scene.restart()
    yield
    assert scene.run("dismiss", "--all").stdout == "users: dismissed events_repeated\n"


@incident("image_missing", "expireAfterSeconds")
def delete_without_the_pre_image_for_its_header(scene):
    # This user can't see that the images are disabled, so only the event shows it.
    scene.deploy_with_least_privilege(
        NATS_HEADER_FIELDS="_id:Id", MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable"
    ).start()
    scene.db.users.delete_one({})
    yield
    assert scene.run("dismiss", "users").stdout == "users: dismissed image_missing\n"


@incident("images_disabled", 'collMod: "users"', check_fails=True)
def collection_without_its_required_images(scene):
    scene.deploy(MONGO_FULL_DOCUMENT="required").start()
    yield
    scene.db.command("collMod", "users", changeStreamPreAndPostImages={"enabled": True})


@incident("images_unavailable", 'collMod: "users"')
def audit_log_without_its_images(scene):
    scene.deploy(MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable").start()
    yield
    scene.db.command("collMod", "users", changeStreamPreAndPostImages={"enabled": True})


@incident("dead_letters", "mnc dead-letters")
def dead_letter(scene):
    scene.deploy(NATS_OVERSIZE="deadletter").start()
    scene.db.users.insert_one({"text": "x" * 2**21})
    yield
    scene.ask_stream("STREAM.PURGE", {"filter": f"{scene.deployment.stream}_deadletter.*"})


@incident("consumer_lost_events", "invoicing")
def consumer_loses_events_to_retention(scene):
    scene.deploy(NATS_STREAM_MAX_AGE="6s").start()
    scene.add_consumer("invoicing", f"{scene.deployment.stream}.users.>")
    scene.repeat(lambda: scene.db.users.insert_one({}), every_s=1)
    yield
    scene.ask_stream("CONSUMER.DELETE", name="invoicing")


@incident("consumer_behind", "backlog of 71")
def consumer_falls_behind_in_a_stream_that_evicts(scene):
    scene.deploy().start()
    change_stream(scene.nats.url, scene.deployment.stream, max_msgs=100, discard="old")
    scene.add_consumer("invoicing", f"{scene.deployment.stream}.users.>")
    scene.db.users.insert_many({} for _ in range(70))
    yield
    change_stream(scene.nats.url, scene.deployment.stream, max_msgs=-1)


@incident("consumer_receives_markers", "invoicing", has_notice=False)
def consumer_without_a_filter(scene):
    scene.deploy().start()
    scene.add_consumer("invoicing", "")
    yield
    scene.add_consumer("invoicing", f"{scene.deployment.stream}.>")


@incident("markers_piling_up", "invoicing")
def consumer_without_a_filter_that_never_acknowledges(scene):
    scene.deploy().start()
    stream = scene.deployment.stream
    scene.add_consumer("invoicing", "")
    scene.repeat(lambda: scene.db.users.insert_one({}), every_s=0.2)
    pull = f"$JS.API.CONSUMER.MSG.NEXT.{stream}.invoicing"
    for _ in range(5):
        request(scene.nats.url, pull, b"1")
    yield
    scene.ask_stream("CONSUMER.DELETE", None, name="invoicing")


@incident("consumer_at_risk", "invoicing")
def consumer_without_a_filter_in_a_compacted_stream(scene):
    scene.deploy().start()
    change_stream(scene.nats.url, scene.deployment.stream, max_msgs_per_subject=1)
    scene.add_consumer("invoicing", "")
    yield
    scene.add_consumer("invoicing", f"{scene.deployment.stream}.>")


# --- workers -------------------------------------------------------------------------------------

_PARTITIONED = {"NATS_SUBJECT": "{stream}.{collection}.{operation}.{partition:4}"}


def _start_worker(scene):
    return scene.cleanup.enter_context(RunningWorker(scene.deployment, from_now=True))


def _write_for_a_stopped_worker(scene, **settings):
    scene.deploy(**settings).start()
    with RunningWorker(scene.deployment, from_now=True):
        pass
    scene.db.users.insert_many({"_id": it} for it in range(20))

    def has_waited():
        row = scene.workers().get("mailer", {})
        return row.get("backlog") == 20 and (row["oldest_change_age_s"] or 0) > 2

    wait_until(has_waited, timeout_s=60, what="the backlog")


@incident("consumer_stuck", "mnc workers show mailer")
def worker_stuck_on_a_poison_change(scene):
    scene.deploy(**_PARTITIONED).start()
    worker = _start_worker(scene)
    scene.db.users.insert_many([{"poison": 1}, *({"_id": it} for it in range(20))])
    yield
    scene.run("workers", "skip", "mailer", "--yes")
    worker.wait_for(range(20))


_POISON = {"failures": 10**6}


def _write_around(scene, *bad):
    """Write documents between good ones, in one transaction so that they can share a batch."""
    documents = [{"_id": "before"}, *bad, {"_id": "after"}]
    with scene.deployment.client.start_session() as session, session.start_transaction():
        scene.db.users.insert_many(documents, session=session)


def _wait_for_good_changes(services):
    services.reach("handled", key="before").reach("handled", key="after")


@incident("consumer_stuck", "3 changes fail with", is_in_ci=True)
def workers_with_several_poison_changes_in_a_batch(scene):
    services = scene.start_with_workers(concurrency=4, batchSize=10, ackWaitMs=12_000)
    _write_around(scene, *({"_id": f"bad{it}", **_POISON} for it in range(3)))
    stop = scene.repeat(lambda: scene.db.users.insert_one({}), every_s=1)
    scene.wait_for_diagnosis(services, "3 changes fail with .*, while others succeed")
    yield
    for each in services:
        skipped = set()

        def skip_all(name=each.name, skipped=skipped):
            listed = scene.deployment.run("workers", "skip", name, "--all", "--yes").stdout
            skipped.update(re.findall(r"document (\w+)", listed))
            return len(skipped) >= 3

        # On a busy machine, a report can be late.
        wait_until(skip_all, timeout_s=90, what="the skips")
        assert skipped == {"bad0", "bad1", "bad2"}
    stop()
    _wait_for_good_changes(services)


@incident("consumer_stuck", "repair its destination")
def workers_whose_destination_is_down(scene):
    services = scene.start_with_workers(concurrency=4)
    (outage := scene.folder / "outage").touch()
    scene.db.users.insert_many({"_id": it, "outage": str(outage)} for it in ("before", "after"))
    scene.wait_for_diagnosis(services, "all calls fail")
    yield
    for each in services:
        assert "--sequence" in scene.refusal("workers", "skip", each.name, "--all", "--yes")
    outage.unlink()
    _wait_for_good_changes(services)


@incident("consumer_stuck", "with a timeout")
def workers_whose_batch_hangs(scene):
    services = scene.start_with_workers(batchSize=10)
    _write_around(scene, {"_id": "bad", "gate": str(scene.folder / "never")})
    scene.wait_for_diagnosis(services, "hasn't returned")
    yield
    for each in services:
        assert "--sequence" in scene.refusal("workers", "skip", each.name, "--yes")
        seq = each.steps("began", key="bad")[0]["sequence"]
        scene.run("workers", "skip", each.name, "--sequence", str(seq), "--yes")
        each.kill()
        each.add_replica()
    _wait_for_good_changes(services)


@incident("consumer_stopped", "1 change fails with")
def workers_in_a_crash_loop(scene):
    services = scene.start_with_workers(concurrency=4, maxAttempts=2)
    _write_around(scene, {"_id": "bad", **_POISON})
    services.expect_exit(1).add_replicas()
    services.expect_exit(1)
    yield
    for each in services:
        assert "document bad" in scene.run("workers", "skip", each.name, "--yes").stdout
    services.add_replicas()
    _wait_for_good_changes(services)


@incident("consumer_stopped", "is not running")
def workers_that_one_change_kills(scene):
    services = scene.start_with_workers(batchSize=10)
    _write_around(scene, {"_id": "bad", "kills": True})
    services.expect_exit(-9)
    yield
    for each in services:
        assert "doesn't know" in scene.refusal("workers", "skip", each.name, "--yes")
        seq = each.steps("began", key="bad")[0]["sequence"]
        scene.run("workers", "skip", each.name, "--sequence", str(seq), "--yes")
    services.add_replicas()
    _wait_for_good_changes(services)


@incident("consumer_cut_off", "worker mailer")
def collection_that_moves_away_from_its_worker(scene):
    path = scene.folder / "mnc.toml"
    path.write_text("")
    scene.deploy(MNC_CONFIG=str(path)).start()
    with RunningWorker(scene.deployment):
        pass
    path.write_text('collections = [{match = "users", nats_stream_name = "audit"}]')
    scene.restart()
    scene.db.users.insert_one({"_id": 1})
    yield
    scene.run("workers", "remove", "mailer", "--yes")


@incident("consumer_slow", "raise its concurrency")
def worker_that_falls_ever_further_behind(scene):
    scene.deploy().start()
    with RunningWorker(scene.deployment, handler_s=0.5):
        stop = scene.repeat(lambda: scene.db.users.insert_one({}), every_s=0.1)
        yield
        stop()
    _start_worker(scene)


@incident("consumer_stopped", "worker mailer is not running")
def worker_that_nobody_runs(scene):
    _write_for_a_stopped_worker(scene)
    yield
    _start_worker(scene).wait_for(range(20))


@incident("consumer_lost_events", ".users, from 20", is_in_ci=True)
def stream_purged_before_the_worker_and_mnc_restart(scene):
    _write_for_a_stopped_worker(scene, **_PARTITIONED, collections=("users", "movies"))
    scene.ask_stream("STREAM.PURGE", {"filter": f"{scene.deployment.stream}.>"})
    scene.instance.wait_for_log("loss.recorded")
    worker = _start_worker(scene)
    scene.restart()
    scene.run("rewind", "users", "--ago", "0s")  # too short for a repair
    yield
    assert [it["partitions"] for it in scene.workers().values()] == [4]
    since = re.search(r"from (\S+Z)", scene.status()[1]["consumer_lost_events"])[1]
    assert "the messages: mailer" in scene.run("rewind", "users", "--to", since).stderr
    worker.wait_for(range(20))


@incident("consumer_lost_events", "mailer")
def stream_purged_while_a_worker_is_stuck(scene):
    scene.deploy().start()
    _start_worker(scene)
    scene.db.users.insert_many([{"poison": 1}, {}])
    wait_until(lambda: "consumer_stuck" in scene.web_ui(), timeout_s=60, what="the stuck worker")
    scene.ask_stream("STREAM.PURGE")
    scene.db.users.insert_one({})
    yield
    assert not scene.run("dismiss", "--worker", "another").stdout
    scene.run("dismiss", "--worker", "mailer")


@incident("consumer_lost_events", "mailer")
def worker_misses_the_automatic_snapshot_after_a_lost_stream(scene):
    server = scene.start_nats(extra_config=_users(denied="$JS.API.CONSUMER.CREATE.*.mailer"))
    _write_for_a_stopped_worker(scene, nats_server=server, MONGO_SNAPSHOT="when_needed", **_LOGIN)
    scene.ask_stream("STREAM.DELETE")
    snapshots = lambda: len(scene.instance.log("snapshot.completed"))  # noqa: E731
    wait_until(lambda: snapshots() > 1, timeout_s=60, what="the automatic snapshot")
    worker = _start_worker(scene)
    yield
    scene.run("snapshot", "*", "--wait")
    worker.wait_for(range(20))


# --- MongoDB -------------------------------------------------------------------------------------


def _revoked(scene, role):
    scene.db.command("revokeRolesFromUser", "mnc", roles=[role])
    scene.db.users.insert_one({})
    yield
    assert "collection_missing" not in scene.check()[1] | scene.web_ui()
    scene.db.command("grantRolesToUser", "mnc", roles=[role])


@incident("mongo_rejects", "grant", **_OUTAGE, is_in_ci=True)
def mongodb_privilege_revoked(scene):
    scene.deploy_with_least_privilege().start()
    yield from _revoked(scene, "reads")


@incident("checkpoint_failing", "grant find, insert and update", check_fails=True)
def checkpoint_privilege_revoked(scene):
    scene.deploy_with_least_privilege().start()
    yield from _revoked(scene, "checkpoints")


@incident("discovery_failing", "database crm", **_OUTAGE)
def discovery_failing(scene):
    scene.deploy_with_least_privilege(MONGO_WATCH_COLLECTIONS="users,crm.*")
    scene.instance = scene.deployment.start()
    yield
    scene.deployment.client.crm.create_collection("contacts")  # or the glob would be reported
    scene.db.command("grantRolesToUser", "mnc", roles=[{"role": "read", "db": "crm"}])


@incident("mongo_unavailable", "certificate has expired", **_OUTAGE)
def mongodb_certificate_expired(scene):
    """Mongod only starts with a valid certificate, so this one expires soon afterwards."""
    authority, end = Authority(scene.folder / "ca"), datetime.now(UTC) + timedelta(seconds=45)
    key = authority.issue("127.0.0.1", not_after=end).in_one_file()
    files = "--tlsCertificateKeyFile", str(key), "--tlsCAFile", str(authority.path)
    modes = "--tlsMode", "allowTLS", "--tlsAllowConnectionsWithoutCertificates"
    scene.deploy_with_least_privilege(*files, *modes)
    scene.settings["MONGO_URI"] += f"&tls=true&tlsCAFile={authority.path}"
    wait_until(lambda: datetime.now(UTC) > end, timeout_s=60, what="the certificate to expire")
    scene.instance = scene.deployment.start()
    yield
    authority.issue("127.0.0.1").in_one_file()
    scene.deployment.client.admin.command("rotateCertificates")


def _mongodb_down(scene):
    scene.mongod.process.kill()
    yield
    scene.mongod.crash_and_restart()


def _begin_slow_snapshot(scene):
    scene.db.users.insert_many({"_id": number} for number in range(2000))
    scene.run("snapshot", "users", "--documents-per-s", "10")
    scene.instance.wait_for_log("snapshot.began")


@incident("mongo_unavailable", "MongoDB", **_OUTAGE)
def mongodb_down(scene):
    scene.deploy_with_least_privilege().start()
    yield from _mongodb_down(scene)


@incident("mongo_unavailable", "MongoDB", **_OUTAGE, may_begin_as="snapshot_blocked")
def mongodb_down_during_a_snapshot(scene):
    scene.deploy_with_least_privilege().start()
    _begin_slow_snapshot(scene)
    yield from _mongodb_down(scene)


@incident("snapshot_blocked", "snapshot", is_ready=False)
def stalled_snapshot(scene):
    scene.deploy_with_least_privilege("--setParameter", "enableTestCommands=1").start()
    _begin_slow_snapshot(scene)
    queries = {"failCommands": ["find", "aggregate"], "namespace": scene.db.users.full_name}
    block = queries | {"blockConnection": True, "blockTimeMS": 120_000}
    admin = scene.deployment.client.admin
    admin.command("configureFailPoint", "failCommand", mode="alwaysOn", data=block)
    yield
    admin.command("configureFailPoint", "failCommand", mode="off")


# --- the oplog -----------------------------------------------------------------------------------


def _outlast_the_oplog(scene, **settings):
    scene.deploy_with_least_privilege(**settings).start()
    scene.instance.kill()
    scene.db.users.insert_one({})
    scene.lose_oplog()
    scene.restart()


@incident("position_lost", "MONGO_ON_HISTORY_LOST", **_OUTAGE)
def oplog_lost(scene):
    _outlast_the_oplog(scene)
    yield
    scene.settings["MONGO_ON_HISTORY_LOST"] = "snapshot"
    assert scene.check()[0] == 0
    scene.restart()


@incident("changes_skipped", "mnc dismiss")
def gap_skipped_before_a_restart(scene):
    _outlast_the_oplog(scene, MONGO_ON_HISTORY_LOST="now")
    scene.instance.wait_ready()
    scene.restart()
    yield
    assert scene.run("dismiss", "users").stdout == "users: dismissed changes_skipped\n"


@incident("changes_skipped", "mnc forget")
def lost_position_forgotten(scene):
    _outlast_the_oplog(scene)
    scene.run("forget", "users", "--yes")
    yield
    scene.run("snapshot", "users", "--wait")


@incident("oplog_overrun", "oplog", check_fails=True)
def forgotten_pause(scene):
    scene.deploy_with_least_privilege().start()
    scene.run("pause", "users")
    scene.db.users.insert_one({})
    scene.lose_oplog()
    yield
    assert "left the oplog" in scene.run("resume", "users").stderr
    scene.run("forget", "users", "--yes")
    scene.run("snapshot", "users", "--wait")


@incident("oplog_ending", "replSetResizeOplog")
def lag_approaches_the_oplog_window(scene):
    scene.deploy_with_least_privilege().lose_oplog()
    link = scene.cleanup.enter_context(proxy.threaded(scene.nats.port))
    scene.instance = scene.deployment.start_ready(NATS_SERVER_URL=proxy.nats_url(link.port))
    link.inject(Throttle(bytes_per_s=20_000))
    _write_megabytes(scene, 5)
    yield
    link.inject(Heal())


@incident("oplog_ending", "resume the collection")
def young_oplog_fills_during_a_pause(scene):
    scene.deploy_with_least_privilege()
    scene.db.command("grantRolesToUser", "mnc", roles=[{"role": "clusterMonitor", "db": "admin"}])
    scene.start()
    wait_until(
        lambda: scene.instance.get("/status").json()["oplog"]["is_untruncated"],
        what="a look at the oplog",
    )
    scene.run("pause", "users")
    _write_megabytes(scene, 6)
    yield
    assert scene.instance.get("/status").json()["oplog"]["is_untruncated"]
    scene.deployment.client.admin.command("replSetResizeOplog", minRetentionHours=48.0)


# --- instances and settings ----------------------------------------------------------------------


@incident("no_quorum", "nobody publishes their collections", is_ready=False)
def no_mnc_quorum(scene):
    scene.deploy(collections=("users", "movies", "orders")).start_cluster()
    for number in (1, 2):
        scene.cluster.kill(number)
    yield
    for number in (1, 2):
        scene.cluster.start(number)


@incident("instance_silent", "full disk")
def instance_exits_as_with_a_full_raft_disk(scene):
    scene.deploy().start_cluster()
    scene.cluster.kill(2)
    yield
    scene.cluster.start(2)


@incident("settings_differ", "MONGO_EXCLUDE_FIELDS")
def instances_with_different_settings(scene):
    own = {2: {"MONGO_EXCLUDE_FIELDS": ""}}
    scene.deploy(MONGO_EXCLUDE_FIELDS="ssn").start_cluster(own=own)
    yield
    scene.cluster.stop(2)
    own.clear()
    scene.cluster.start(2)


@incident("filter_ineffective", "fullDocument.status")
def pipeline_without_the_prefix(scene):
    scene.deploy(MONGO_PIPELINE='[{"$match": {"status": {"$ne": "draft"}}}]').start()
    yield
    scene.restart(MONGO_PIPELINE="")


@incident("field_exposed", "ssn", **_OUTAGE)
def overlapping_sections(scene):
    path = scene.folder / "mnc.toml"
    path.write_text(
        '[[collections]]\nmatch = "u*"\n'
        '[[collections]]\nmatch = "*_eu"\nmongo_exclude_fields = ["ssn"]\n'
        '[[collections]]\nmatch = "*"\nmongo_exclude_fields = []'
    )
    scene.deploy(MNC_CONFIG=str(path), MONGO_WATCH_COLLECTIONS="*").start()
    scene.db.users_eu.insert_one({"ssn": 1})
    yield
    path.write_text(path.read_text().replace('"u*"', '["u*", "!*_eu"]'))
    scene.restart()


@incident("collection_missing", "usres", has_notice=False)
def misspelt_collection(scene):
    scene.deploy(MONGO_WATCH_COLLECTIONS="users,usres").start()
    yield
    scene.db.usres.insert_one({})
