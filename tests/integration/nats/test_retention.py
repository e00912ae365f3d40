"""A stream gets its retention and replicas from the settings, and reports how full it is."""

import json
import re
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
from tests.integration.checking import create_stream, run_check
from tests.support.checklist import UNLIMITED
from tests.support.credentials import Operator
from tests.support.jetstream import (
    ask_jetstream,
    bucket_keys,
    change_stream,
    publish_message,
    read_messages,
)
from tests.support.manual import code_blocks
from tests.support.nats_cluster import NatsCluster
from tests.support.servers import DENYING, OLD_SERVERS, login
from tests.support.soak import variants
from tests.support.waiting import wait_until

_MIB, _NS = 2**20, 10**9
_BUCKETS = {"NATS_PAYLOAD": "document", "NATS_KV_BUCKET": "{collection}"}
_BUCKETS |= {"MONGO_SNAPSHOT": "when_needed"}
_LARGE = "x" * (_MIB + 1000)


def _info(deployment, stream=None):
    return ask_jetstream(deployment.nats_url, f"STREAM.INFO.{stream or deployment.stream}")


def _retention(deployment, stream=None):
    """Return a stream's age in seconds, its size limit in MiB and its replicas; None if missing."""
    config = _info(deployment, stream).get("config")
    if config is None:
        return None
    return config["max_age"] // _NS, max(config["max_bytes"], 0) // _MIB, config["num_replicas"]


def _wait_for(deployment, expected):
    """Wait until each stream named in `expected` has the given retention."""

    def has_them():
        # A cluster drops the request if it has assigned a stream that no server has created yet.
        with suppress(TimeoutError):
            return {name: _retention(deployment, name) for name in expected} == expected

    wait_until(has_them, timeout_s=60, what=f"the retentions {expected}")


def _payloads(deployment):
    return f"OBJ_{deployment.stream}_payloads"


def _warning(connector, text):
    def found():
        return next((it for it in connector.get("/status").json()["warnings"] if text in it), None)

    return wait_until(found, timeout_s=40, what=f"a warning with {text!r}")


def _publish(deployment, connector, documents):
    before = connector.counted("events_published")
    deployment.db.users.insert_many(documents)
    wait_until(
        lambda: connector.counted("events_published") >= before + len(documents),
        timeout_s=40,
        what="the events",
    )


@pytest.mark.setting("NATS_STREAM_MAX_AGE", "NATS_STREAM_MAX_BYTES")
def test_age_and_size_limits_apply_to_new_and_existing_streams(deploy, start_own_nats):
    """An unset setting leaves the stream's limit unchanged, and 0 removes the limit.

    The bucket for large payloads gets the same limits as the stream.
    """
    deployment = deploy(nats_server=start_own_nats(), collections=["users"], make_stream=False)
    stream, payloads = deployment.stream, _payloads(deployment)
    connector = deployment.start_ready(NATS_STREAM_MAX_AGE="2h", NATS_STREAM_MAX_BYTES="100MiB")
    assert _retention(deployment) == (7200, 100, 1)
    _publish(deployment, connector, [{"text": _LARGE}])
    assert _retention(deployment, payloads) == (7200, 100, 1)
    assert connector.terminate() == 0

    connector = deployment.start_ready(NATS_STREAM_MAX_AGE="100s")
    _wait_for(deployment, {stream: (100, 100, 1), payloads: (100, 100, 1)})
    applied = connector.log("stream.retention_applied")[0]
    assert (applied["stream"], applied["setting"]) == (stream, "NATS_STREAM_MAX_AGE")
    assert connector.terminate() == 0

    deployment.start_ready(NATS_STREAM_MAX_AGE="0", NATS_STREAM_MAX_BYTES="0")
    _wait_for(deployment, {stream: (0, 0, 1), payloads: (0, 0, 1)})
    deployment.finish(1)


@pytest.mark.setting("NATS_NEW_STREAM_MAX_AGE")
def test_the_max_age_for_new_streams_never_changes_an_existing_stream(
    deploy, start_own_nats, tmp_path
):
    """NATS_NEW_STREAM_MAX_AGE applies only at the moment when mnc creates a stream.

    mnc's deployment manifests set it, so upgrading to them must not expire existing events.
    """
    deployment = deploy(nats_server=start_own_nats(), collections=["users"], make_stream=False)
    assert deployment.start_ready().terminate() == 0
    config = tmp_path / "mnc.toml"
    config.write_text('[[collections]]\nmatch = "orders"\nnats_stream_name = "new"\n')
    deployment.settings |= {"MNC_CONFIG": str(config), "MONGO_WATCH_COLLECTIONS": "users,orders"}
    for age in ("2h", "1h"):
        connector = deployment.start_ready(NATS_NEW_STREAM_MAX_AGE=age)
        assert connector.terminate() == 0
        assert not connector.log("stream.retention_differs")
        assert (_retention(deployment), _retention(deployment, "new")) == ((0, 0, 1), (7200, 0, 1))


def test_the_stream_and_the_payload_bucket_share_the_available_storage(deploy, start_own_nats):
    """The stream's size limit shrinks to make room for oversized events, and grows back later.

    NATS_STREAM_MAX_BYTES equals the server's whole storage, and NATS reserves all of it for the
    stream. Oversized events go to an object store, the payload bucket, so mnc lowers the stream's
    limit. After the bucket is purged and the stream fills up, mnc raises the limit again.
    """
    server = start_own_nats(extra_config="jetstream: {max_file_store: 16MB}")
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False)
    connector = deployment.start_ready(NATS_STREAM_MAX_BYTES="16MiB")
    _publish(deployment, connector, [{"text": _LARGE} for _ in range(10)])
    assert _retention(deployment)[1] < 6
    ask_jetstream(server.url, f"STREAM.PURGE.{_payloads(deployment)}")
    _publish(deployment, connector, [{"text": "x" * 100_000} for _ in range(44)])
    wait_until(lambda: _retention(deployment)[1] == 15, timeout_s=40, what="the returned room")
    assert not connector.log("stream.retention_differs")
    assert not connector.log("lane.failed")


def test_a_single_server_with_a_cluster_name_is_not_told_to_add_replicas(deploy, start_own_nats):
    """Such a server describes its streams like a server of a cluster, but rejects replicas."""
    server = start_own_nats(extra_config="cluster {name: shop}")
    deployment = deploy(nats_server=server, make_stream=False)
    connector = deployment.start_ready()
    wait_until(lambda: connector.get("/status").json()["streams"], what="a reading of the stream")
    assert "single_replica" not in connector.get("/status").text

    settings = deployment.settings | {"MONGO_WATCH_COLLECTIONS": "users"}
    assert run_check(settings, "--json").level("NATS", "replicas") == "ok"
    checked = run_check(settings | {"NATS_STREAM_REPLICAS": "3"}, "--json")
    assert "not part of a cluster" in checked.text("NATS", "replicas")


@pytest.mark.setting("NATS_STREAM_REPLICAS")
def test_the_replicas_setting_applies_to_every_stream_and_bucket(deploy, start_own_nats, tmp_path):
    """NATS_STREAM_REPLICAS goes from 1 to 3, and mnc updates all of its streams and buckets.

    Without the setting, a new stream on a NATS cluster gets three replicas. The test also checks
    that a stream configured for one collection keeps its own maximum age during these changes.
    """
    file = tmp_path / "mnc.toml"
    section = 'match = "movies"\nnats_stream_name = "movies"\nnats_stream_max_age = "1h"'
    file.write_text(f'[[collections]]\n{section}\nnats_kv_bucket = ""\n')
    settings = {"MNC_CONFIG": str(file), "NATS_NOTICES": "true", **_BUCKETS}
    cluster = NatsCluster(start_own_nats)
    deployment = deploy(nats_server=cluster, make_stream=False, **settings)
    stream, payloads = deployment.stream, _payloads(deployment)
    deployment.db.users.insert_one({"_id": "ada", "text": _LARGE})
    connector = deployment.start_ready(NATS_STREAM_REPLICAS="1", NATS_STREAM_MAX_BYTES="50MiB")
    notices = f"{stream}_notices"
    before = dict.fromkeys([stream, payloads, "KV_users"], (0, 50, 1))
    _wait_for(deployment, before | {"movies": (3600, 50, 1), notices: (0, 16, 1)})
    checked = run_check(deployment.settings | {"MONGO_WATCH_COLLECTIONS": "users"}, "--json")
    assert "set NATS_STREAM_REPLICAS=3" in checked.stdout
    too_many = {"MONGO_WATCH_COLLECTIONS": "users", "NATS_STREAM_REPLICAS": "5"}
    assert "JetStream servers is 3" in run_check(deployment.settings | too_many, "--json").stdout
    assert connector.terminate() == 0

    ask_jetstream(cluster.url, "STREAM.DELETE.movies")
    connector = deployment.start_ready()
    _wait_for(deployment, before | {"movies": (3600, 0, 3)})
    assert connector.terminate() == 0

    changed = {"NATS_STREAM_MAX_BYTES": "60MiB", "NATS_STREAM_MAX_AGE": "1d"}
    connector = deployment.start(NATS_STREAM_REPLICAS="3", **changed)
    after = {stream: (86400, 60, 3), payloads: (0, 60, 3), "KV_users": (0, 60, 3)}
    _wait_for(deployment, after | {"movies": (3600, 60, 3), notices: (0, 16, 3)})
    connector.wait_ready(timeout_s=60)
    deployment.db.users.insert_one({"_id": "bob"})
    # Adding replicas can stall the bucket, which `mnc` notices at its next check, after a minute.
    wait_until(
        lambda: {"ada", "bob"} <= bucket_keys(cluster.url, "users"), timeout_s=90, what="both keys"
    )


@pytest.mark.parametrize("version", [OLD_SERVERS[0], None])
def test_a_size_limit_is_not_applied_until_the_stream_is_below_it(deploy, start_own_nats, version):
    """NATS_STREAM_MAX_BYTES is set to 1 MiB while the stream holds 2 MB, so mnc warns and waits.

    If mnc applied the limit at once, older NATS versions would delete events to meet it, and newer
    versions would reject writes.
    """
    server = start_own_nats(version=version)
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False)
    connector = deployment.start_ready()
    _publish(deployment, connector, [{"text": "x" * 100_000} for _ in range(20)])
    assert connector.terminate() == 0
    connector = deployment.start_ready(NATS_STREAM_MAX_BYTES="1MiB")
    assert "deletes no events" in _warning(connector, "NATS_STREAM_MAX_BYTES")
    _publish(deployment, connector, [{}])
    assert deployment.oracle.report().is_exact
    assert _retention(deployment) == (0, 0, 1)
    purge = {"filter": f"{deployment.stream}.>", "keep": 1}
    ask_jetstream(server.url, f"STREAM.PURGE.{deployment.stream}", purge)
    _wait_for(deployment, {deployment.stream: (0, 1, 1)})


@pytest.mark.parametrize("version", [None, *variants(OLD_SERVERS[0])])
def test_a_shorter_maximum_age_waits_until_no_consumer_needs_older_events(
    deploy, start_own_nats, version
):
    """`mnc check` and `mnc serve` name the consumer, and its large payload is kept too."""
    server = start_own_nats(version=version)
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False)
    stream, payloads = deployment.stream, _payloads(deployment)
    connector = deployment.start_ready()
    _publish(deployment, connector, [{}, {"text": _LARGE}])
    for name, collection in (("billing", "users"), ("uninterested", "movies")):
        config = {"durable_name": name, "filter_subject": f"{stream}.{collection}.>"}
        request = {"stream_name": stream, "config": config | {"ack_policy": "explicit"}}
        assert "error" not in ask_jetstream(server.url, f"CONSUMER.CREATE.{stream}.{name}", request)
    assert connector.terminate() == 0
    time.sleep(1)  # the events must be older than the new limit

    deployment.settings["NATS_STREAM_MAX_AGE"] = "1s"
    checked = run_check(deployment.settings, "--json")
    assert "consumer billing has yet to acknowledge" in checked.text("NATS", "retention")
    assert payloads not in checked.text("NATS", "retention")
    connector = deployment.start_ready()
    assert "consumer billing has" in _warning(connector, "NATS_STREAM_MAX_AGE asks")
    assert _retention(deployment) == _retention(deployment, payloads) == (0, 0, 1)
    assert ask_jetstream(server.url, f"CONSUMER.INFO.{stream}.billing")["num_pending"] == 2

    assert deployment.run("workers", "remove", "billing", "--yes").returncode == 0
    _wait_for(deployment, {stream: (1, 0, 1), payloads: (1, 0, 1)})


def test_the_retention_of_a_stream_that_mnc_did_not_create_is_never_changed(deploy, start_own_nats):
    """A mismatch with the settings causes a warning with the command that fixes it.

    The bucket for large payloads gets the stream's actual limits, so no payload expires before its
    event.
    """
    deployment = deploy(nats_server=start_own_nats(), collections=["users"], retention=UNLIMITED)
    change_stream(deployment.nats_url, deployment.stream, max_age=7200 * _NS)
    deployment.settings["NATS_STREAM_MAX_AGE"] = "1m"
    connector = deployment.start_ready()
    _publish(deployment, connector, [{"text": _LARGE}])
    command = f"nats stream edit {deployment.stream} --max-age=60s"
    assert command in _warning(connector, "has a maximum age of 2h")
    (logged,) = connector.log("stream.retention_differs")
    assert command in logged["remedy"]
    checked = run_check(deployment.settings, "--json")
    assert checked.level("NATS", "retention") == "warning"
    assert command in checked.text("NATS", "retention")
    assert _retention(deployment) == _retention(deployment, _payloads(deployment)) == (7200, 0, 1)


def test_a_manual_change_to_the_size_limit_is_reported_but_not_reverted(deploy, start_own_nats):
    """An operator may raise the limit in an emergency while the connector is running."""
    deployment = deploy(nats_server=start_own_nats(), make_stream=False)
    connector = deployment.start_ready(NATS_STREAM_MAX_BYTES="10MiB")
    wait_until(lambda: connector.get("/status").json()["streams"], what="the first reading")
    change_stream(deployment.nats_url, deployment.stream, max_bytes=20 * _MIB)
    assert "restart" in _warning(connector, "has a size limit of 20 MiB")
    assert _retention(deployment) == (0, 20, 1)


def test_publishing_continues_if_a_retention_setting_cannot_be_applied(deploy, start_own_nats):
    """A warning explains why the server rejected the setting, or names the missing permission."""
    server = start_own_nats(extra_config=DENYING)
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False)
    assert deployment.start_ready().terminate() == 0
    connector = deployment.start_ready(NATS_STREAM_REPLICAS="3", NATS_STREAM_MAX_AGE="1h")
    assert "connect to a NATS cluster" in _warning(connector, "NATS_STREAM_REPLICAS asks")
    assert _retention(deployment) == (3600, 0, 1)
    assert connector.terminate() == 0
    denied = {"NATS_SERVER_URL": login(server.url, "mnc"), "NATS_ACK_TIMEOUT_S": "1"}
    connector = deployment.start_ready(NATS_STREAM_MAX_AGE="2h", **denied)
    assert "$JS.API.STREAM.UPDATE" in _warning(connector, "NATS_STREAM_MAX_AGE asks")
    _publish(deployment, connector, [{}])
    deployment.finish(1)


def test_operators_are_warned_before_the_stream_is_full(deploy, start_own_nats):
    """Usage appears in /status, the metrics, the web UI, the CLI and a notice on NATS.

    In this scenario, large payloads take up most of the space.
    """
    settings = {"NATS_STREAM_MAX_BYTES": "20MiB", "NATS_NOTICES": "true"}
    deployment = deploy(nats_server=start_own_nats(), make_stream=False, **settings)
    connector = deployment.start_ready()

    def usage():
        return next(iter(connector.get("/status").json()["streams"]), {})

    assert wait_until(usage, what="the first reading")["oldest_event_age_s"] is None
    _publish(deployment, connector, [{"text": _LARGE} for _ in range(5)])
    sizes = [_info(deployment, it)["state"]["bytes"] for it in (None, _payloads(deployment))]
    assert sizes[1] > 5 * _MIB
    # An earlier reading may have been taken between the last payload and its event.
    wait_until(lambda: usage()["bytes"] >= sum(sizes), timeout_s=40, what="the next reading")
    found = usage()
    assert (found["bytes"], found["payload_bytes"]) == (sum(sizes), sizes[1])
    assert found["oldest_event_age_s"] is not None
    assert 0 < found["full_in_s"] < 3600
    assert "NATS_STREAM_MAX_BYTES" in _warning(connector, "at the current rate")
    metrics = connector.get("/metrics").text
    gauges = dict(
        re.findall(
            rf'^mnc_stream_(\w+){{stream="{deployment.stream}"}} (.+)$', metrics, re.MULTILINE
        )
    )
    assert float(gauges["bytes"]) == sum(sizes)
    assert float(gauges["full_in_seconds"]) < 3600
    assert float(gauges["subjects"]) == _info(deployment, None)["state"]["num_subjects"] > 5
    assert connector.get("/page.json?events=off").json()["streams"][0]["bytes"] == sum(sizes)
    shown = deployment.run("status", "--url", str(connector.get("/").url)).stdout
    assert re.search(
        rf"^streams\t{deployment.stream}\t5\.\d+ MiB\t5\.\d+ MiB\t", shown, re.MULTILINE
    )
    checked = run_check(deployment.settings, "--json")
    assert checked.level("NATS", "usage") == "warning"
    assert "MiB of large payloads; the oldest event is" in checked.text("NATS", "usage")

    notices = f"{deployment.stream}_notices"
    wait_until(
        lambda: _info(deployment, notices).get("state", {}).get("messages"),
        timeout_s=60,
        what="the notice",
    )
    (message,) = read_messages(deployment.nats_url, notices)
    assert message.subject == f"{notices}.{deployment.stream}.retention"
    notice = json.loads(message.payload)
    assert (notice["event"], notice["stream"]) == ("stream_filling", deployment.stream)


def test_check_recommends_a_max_age_for_a_stream_without_limits(settings):
    """`mnc check` suggests NATS_STREAM_MAX_AGE if mnc would create a stream without limits.

    The check also reports a problem if that stream would need three replicas on a single server.
    """
    assert "set NATS_STREAM_MAX_AGE" in run_check(settings, "--json").text("NATS", "limits")
    limited = run_check(settings | {"NATS_STREAM_MAX_AGE": "7d"}, "--json")
    assert limited.level("NATS", "limits") == "ok"
    replicated = run_check(settings | {"NATS_STREAM_REPLICAS": "3"}, "--json")
    assert replicated.level("NATS", "replicas") == "problem"


def test_mnc_works_in_a_nats_account_with_tiered_limits(deploy, start_own_nats, tmp_path):
    """Like some hosted accounts, this one allows only one replica and requires a size limit."""
    operator, creds = Operator(), tmp_path / "user.creds"
    creds.write_text(operator.creds())
    tier = {"disk_storage": 2**30, "streams": 10, "consumer": 10, "max_bytes_required": True}
    server = start_own_nats(extra_config=operator.server_config({"R1": tier}))
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False)
    deployment.settings |= {"NATS_CREDS_FILE": str(creds), "NATS_STREAM_MAX_BYTES": "100MiB"}
    checked = run_check(deployment.settings, "--json")
    assert checked.code == 0, checked.stdout
    assert "of 1 GiB for tier R1" in checked.text("NATS", "JetStream")
    too_large = run_check(deployment.settings | {"NATS_STREAM_MAX_BYTES": "2GiB"}, "--json")
    assert too_large.level("NATS", "stream size") == "problem"
    connector = deployment.start_ready()
    _publish(deployment, connector, [{"text": _LARGE}])
    assert connector.log("stream.created")[0]["replicas"] == 1


@pytest.mark.nightly
@pytest.mark.parametrize(("places", "replicas"), [(1, 1), (2, 3)])
def test_a_new_stream_gets_the_replicas_that_the_check_has_announced(
    deploy, start_own_nats, tmp_path, places, replicas
):
    """The stream only takes tier R3 if its payload bucket fits too."""
    operator, creds = Operator(), tmp_path / "user.creds"
    creds.write_text(operator.creds())
    tier = {"disk_storage": 2**30, "streams": 10, "consumer": 10}
    config = operator.server_config({"R1": tier, "R3": tier | {"streams": places}})
    cluster = NatsCluster(start_own_nats, extra_config=config, waits=False)
    deployment = deploy(nats_server=cluster, collections=["users"], make_stream=False)
    deployment.settings["NATS_CREDS_FILE"] = str(creds)
    wait_until(lambda: run_check(deployment.settings, "--json").code == 0, what="JetStream")
    announced = run_check(deployment.settings, "--json").text("NATS", "replicas")
    assert ("on one server" in announced) == (replicas == 1)
    connector = deployment.start_ready()
    _publish(deployment, connector, [{"text": _LARGE}])
    assert connector.log("stream.created")[0]["replicas"] == replicas


def test_reaching_the_max_streams_limit_of_the_account_is_reported(deploy, start_own_nats):
    """When the limit blocks a key-value bucket, the error must not blame permissions."""
    server = start_own_nats(
        extra_config="accounts: {A: {jetstream: {max_streams: 2}, users: [{user: a, password: a}]}}"
        "\nno_auth_user: a"
    )
    create_stream(server.url, "jobs", subjects=["jobs.>"])
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False, **_BUCKETS)
    assert run_check(deployment.settings, "--json").level("NATS", "stream count") == "problem"
    connector = deployment.start()
    connector.wait_not_ready("raise the account's max_streams")
    assert not any("permi" in reason for reason in connector.reasons())
    assert "KV_users" in run_check(deployment.settings, "--json").text("NATS", "stream count")


@pytest.mark.nightly
def test_the_documented_erasure_commands_remove_one_document_from_nats(deploy, start_own_nats):
    """The document's events, large payloads and dead letters leave the disk; other events stay."""
    server = start_own_nats()
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False)
    users, secret = deployment.db.users, "a-secret-of-42"
    connector = deployment.start_ready(NATS_OVERSIZE="deadletter")
    _publish(deployment, connector, [{"_id": 42, "name": secret}, {"_id": 7}])
    users.update_one({"_id": 42}, {"$set": {"text": _LARGE}})
    wait_until(lambda: connector.counted("events_dead_lettered"), what="the dead letter")
    assert connector.terminate() == 0
    connector = deployment.start_ready()
    users.update_one({"_id": 42}, {"$set": {"text": _LARGE + secret}})
    _publish(deployment, connector, [{"_id": 8, "text": _LARGE}])
    users.delete_one({"_id": 42})
    wait_until(lambda: connector.counted("events_published") == 3, what="the deletion")
    large = next(it for it in deployment.oracle.messages() if "Mnc-Payload" in it.headers)
    of_former_owner = f"$O.{deployment.stream}_payloads.C.{large.headers['Nats-Msg-Id']}:other-1"
    publish_message(server.url, of_former_owner, secret.encode())

    root = Path(__file__).parents[3]
    erase, _, check = code_blocks("erase-data.md", "Erase a document's history")
    environ = {**deployment.settings, "PATH": str(Path(sys.executable).parent)}

    def run(commands):
        options = {"cwd": root, "env": environ, "capture_output": True, "text": True}
        return subprocess.run(["/bin/sh", "-c", commands], check=True, **options).stdout

    assert len(run(check).splitlines()) == 4
    assert run(erase) == "erased 4 messages\n"
    assert run(check) == ""
    left = deployment.run("tail", "--from", "start", "--until-now", "--json").stdout
    events = [json.loads(line) for line in left.splitlines()]
    assert [it["id"] for it in events] == [7, 8]
    assert events[1]["payload"]["fullDocument"]["text"] == _LARGE
    _publish(deployment, connector, [{"_id": 9}])
    server.stop()
    files = [path for path in server.data_dir.rglob("*") if path.is_file()]
    assert [path for path in files if secret.encode() in path.read_bytes()] == []


@pytest.mark.parametrize("stream", ["other", "missing"])
def test_the_erasure_script_rejects_the_events_of_another_stream(start_own_nats, stream):
    """`erase_document.py` erases nothing if NATS_STREAM_NAME names a wrong or missing stream.

    The script deletes the events that `mnc tail` lists, by sequence number. In another stream,
    those numbers belong to unrelated messages. The mix-up can happen because only `mnc tail` reads
    the stream's name from the TOML file.
    """
    url = start_own_nats().url
    ask_jetstream(url, "STREAM.CREATE.other", {"name": "other", "subjects": ["other.>"]})
    publish_message(url, "other.orders.insert.9", b"{}")
    script = Path(__file__).parents[3] / "examples" / "python" / "erase_document.py"
    done = subprocess.run(
        [sys.executable, script, f"{url},{url}"],
        input=json.dumps({"seq": 1, "subject": "shop.users.insert.42"}),
        env={"NATS_STREAM_NAME": stream},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert "export NATS_STREAM_NAME" in done.stderr
    assert ask_jetstream(url, "STREAM.INFO.other")["state"]["messages"] == 1
