"""`mnc check` reports the state of the servers, suggests fixes, and changes nothing."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from pymongo import MongoClient
from tests.injection.faults import Heal, Hold, Trap
from tests.injection.proxy import mongo_uri, nats_url, threaded
from tests.integration.checking import create_stream, run_check
from tests.support.forked import run_mnc
from tests.support.guarded import DATABASE, guarded_mongod
from tests.support.jetstream import ask_jetstream
from tests.support.login_server import login_server, token_login
from tests.support.servers import failing, is_sharded, skipped_on_mongos, start_mongod_alone
from tests.support.soak import SOAK
from tests.support.two_streams import first_stream
from tests.support.waiting import wait_until

_NOWHERE = {"MONGO_URI": "mongodb://127.0.0.1:1/shop", "NATS_SERVER_URL": "nats://127.0.0.1:1"}
_PATIENT = "&serverSelectionTimeoutMS=60000&connectTimeoutMS=60000"
_UNAUTHORIZED = 13
_INTERRUPTED = 11601
_ATLAS_ERROR = 8000
_OLD_TOKEN = "8200000001000000012B0229296E04"  # noqa: S105 - a resume token of the year 1970


def _checkpoint_document(stream, collection, *, token):
    return {
        "_id": {"stream": stream, "database": stream, "collection": collection},
        "token": token,
        "typeBits": None,
        "streamSeq": 0,
        "epoch": 0,
    }


@pytest.mark.sample
def test_check_passes_on_healthy_servers(settings):
    """The stream doesn't exist yet, so the report notes that `mnc serve` will create it."""
    checked = run_check(settings, "--json")
    assert checked.code == 0, checked.stdout
    assert checked.stderr == ""
    if is_sharded():
        assert "a sharded cluster" in checked.text("MongoDB", "topology")
        assert checked.level("MongoDB", "shards") == "ok"  # they write every second
        assert "oplog windows" in checked.text("MongoDB", "oplog")
    else:
        assert checked.level("MongoDB", "topology") == "ok"
        assert checked.level("MongoDB", "majority") == "ok"
        assert checked.level("MongoDB", "oplog") == "ok"
    assert checked.level("MongoDB", "change stream") == "ok"
    assert checked.level("MongoDB", "resume tokens") == "ok"
    assert checked.level("MongoDB", "clock") == "ok"
    assert checked.level("MongoDB", "collections") == "warning"
    assert checked.level("NATS", "permissions") == "ok"
    assert "mnc serve will create it" in checked.text("NATS", "stream")
    assert checked.level("NATS", "replicas") == "ok"
    assert checked.level("NATS", "max_payload") == "ok"
    assert "in the object store" in checked.text("NATS", "max_payload")


@pytest.mark.parametrize("count", [500, pytest.param(3000, marks=SOAK)])
def test_check_handles_a_large_number_of_collections(settings, stream, count):
    """The many requests must not cause a timeout, and the report lists only ten of the names."""
    url = settings["NATS_SERVER_URL"]
    names = [f"c{number}" for number in range(count)]
    with MongoClient(settings["MONGO_URI"]) as client:
        tokens = client.get_default_database()["cs_resume_tokens"]
        tokens.insert_many(_checkpoint_document(stream, name, token=_OLD_TOKEN) for name in names)
    create_stream(url, stream, subjects=[f"{stream}.>"])
    try:
        checked = run_check({**settings, "MONGO_WATCH_COLLECTIONS": ",".join(names)}, "--json")
    finally:
        ask_jetstream(url, f"STREAM.DELETE.{stream}")
    assert checked.level("MongoDB", "change stream") == "ok"
    assert "c0, c1," in checked.text("MongoDB", "positions")
    assert f"and {count - 10:,} more" in checked.text("MongoDB", "positions")
    assert len(checked.stdout) < 10_000


@pytest.mark.sample
def test_check_creates_no_stream_and_no_collection(settings, stream):
    run_check(settings)
    names = ask_jetstream(settings["NATS_SERVER_URL"], "STREAM.NAMES")["streams"] or []
    assert {stream, first_stream(stream)}.isdisjoint(names)
    with MongoClient(settings["MONGO_URI"]) as client:
        assert client.get_default_database().list_collection_names() == []


def test_piped_output_has_one_tab_separated_line_per_finding(settings):
    checked = run_check({**settings, "HTTP_PORTS": "3000"})
    rows = [line.split("\t") for line in checked.stdout.splitlines()]
    assert {"ok", "warning"} <= {row[0] for row in rows} <= {"ok", "warning", "unknown"}
    assert {len(row) for row in rows} == {4, 5}
    assert ["warning", "settings", "misspelt"] in [row[:3] for row in rows]


@skipped_on_mongos("nothing says how far the oplogs of the shards reach back")
@pytest.mark.sample
def test_a_checkpoint_older_than_the_oplog_is_reported_as_a_problem(settings, stream):
    assert "no position yet" in run_check(settings, "--json").text("MongoDB", "positions")
    with MongoClient(settings["MONGO_URI"]) as client:
        database = client.get_default_database()
        database["cs_resume_tokens"].insert_one(
            _checkpoint_document(stream, "users", token=_OLD_TOKEN)
        )
    checked = run_check(settings, "--json")
    assert checked.code == 1
    assert "no longer reaches back" in checked.text("MongoDB", "positions")


def test_a_failing_mongodb_command_does_not_prevent_the_other_checks(settings, mongo_client):
    def checks(checked):
        return {(it["area"], it["check"]) for it in json.loads(checked.stdout)["findings"]}

    healthy = run_check(settings, "--json")
    of_set = (("replSetGetStatus", "majority"), ("collStats", "oplog"))
    for command, check in (
        *((("getMore", "shards"),) if is_sharded() else of_set),
        ("buildInfo", "version"),
        ("listCollections", "collections"),
        ("connectionStatus", "resume tokens"),
        ("find", "resume tokens"),
        ("aggregate", "change stream"),
    ):
        with failing(mongo_client, command, code=_INTERRUPTED, app="mnc check"):
            checked = run_check(settings, "--json")
        assert checked.level("MongoDB", check) in {"unknown", "problem"}
        assert "Interrupted" in checked.text("MongoDB", check)
        assert checks(healthy) - checks(checked) <= {("MongoDB", "positions")}


def test_hitting_the_atlas_limit_on_change_streams_is_only_a_warning(settings, mongo_client):
    """Small Atlas tiers limit the open change streams, and may reject the one of `mnc check`.

    The rejection doesn't prove a problem: a running connector may have used up the limit and still
    have all the change streams that it needs.
    """
    settings |= {"MONGO_WATCH_COLLECTIONS": "users,crm.users,log.*"}
    with failing(mongo_client, "aggregate", code=_ATLAS_ERROR, app="mnc check"):
        checked = run_check(settings, "--json")
    assert checked.code == 0
    assert checked.level("MongoDB", "change stream") == "warning"
    assert "the settings need 4" in checked.text("MongoDB", "change stream")
    assert "an M0 allows 5" in checked.text("MongoDB", "change stream")


def test_check_fails_until_its_commands_have_enabled_the_required_images(settings):
    settings |= {"MONGO_WATCH_COLLECTIONS": "users,refunds", "MONGO_FULL_DOCUMENT": "required"}
    with MongoClient(settings["MONGO_URI"]) as client:
        client.get_database().users.insert_one({})
        checked = run_mnc("check", env=settings)
        assert checked.returncode == 1
        pattern = r'DB\("(.*?)"\).runCommand\({(\w+): "(\w+)", (\w+): {enabled: true}}\)'
        commands = re.findall(pattern, checked.stdout)
        assert [it[1:3] for it in commands] == [("collMod", "users"), ("create", "refunds")]
        for database, command, name, option in commands:
            client[database].command(command, name, **{option: {"enabled": True}})
    assert run_check(settings, "--json").level("MongoDB", "images") == "ok"


def test_check_says_that_a_hidden_path_has_a_second_reading(settings):
    checked = run_check(settings | {"MONGO_EXCLUDE_FIELDS": "users.address"}, "--json")
    assert "write users.address.$" in checked.text("settings", "hidden fields")


def test_check_shows_when_images_expire_if_the_user_may_read_that(nats_server, database, tmp_path):
    """The oplog may last for weeks, while its pre- and post-images are gone after minutes."""
    settings = {"NATS_SERVER_URL": nats_server.url, "NATS_STREAM_NAME": database}
    settings |= {"MONGO_FULL_DOCUMENT": "required"}
    options = {"changeStreamOptions": {"preAndPostImages": {"expireAfterSeconds": 600}}}
    with guarded_mongod(tmp_path / "guarded") as server, MongoClient(server.uri) as client:
        as_root = settings | {"MONGO_URI": server.uri_of("root", options="&authSource=admin")}
        by_default = run_check(as_root, "--json")
        client.admin.command("setClusterParameter", options)
        shown = run_check(as_root, "--json")
        denied = run_check(settings | {"MONGO_URI": server.uri_of("minimal")}, "--json")
    assert "as long as the oplog" in by_default.text("MongoDB", "image retention")
    assert "expire after 10 min" in shown.text("MongoDB", "image retention")
    assert (denied.code, "image retention" in denied.stdout) == (0, False)


def test_check_reports_both_mongodb_and_nats_when_neither_is_reachable():
    """The failure to reach one server must not hide the result for the other."""
    checked = run_check(_NOWHERE, "--json", "--timeout", "5")
    assert checked.code == 1
    assert "connection refused; start it" in checked.text("MongoDB", "reachable")
    assert "connection refused; start the server" in checked.text("NATS", "reachable")


def test_mongodb_and_nats_are_checked_concurrently(settings, stream, mongod, nats_server):
    """Proxies hold back the replies until both servers have been contacted."""
    with threaded(mongod.port) as mongo, threaded(nats_server.port) as nats:

        def answer():
            wait_until(
                lambda: mongo.statistics().connections_accepted and nats.statistics().traps_sprung,
                timeout_s=120,
                what="both servers to be asked",
            )
            mongo.inject(Heal())
            nats.inject(Heal())

        mongo.inject(Hold())
        nats.inject(Trap(pattern=b"$JS.API"))
        uris = {
            "MONGO_URI": mongo_uri(mongo.port, stream) + _PATIENT,
            "NATS_SERVER_URL": nats_url(nats.port),
        }
        with ThreadPoolExecutor() as threads:
            answered = threads.submit(answer)
            checked = run_check({**settings, **uris}, "--json", "--timeout", "60")
            answered.result()
    assert checked.level("MongoDB", "reachable") == checked.level("NATS", "reachable") == "ok"


@pytest.mark.own_topology
def test_check_distinguishes_an_uninitiated_replica_set_from_a_member_whose_address_changed(
    settings, tmp_path
):
    """A mongod is unusable in both cases, but `mnc check` must suggest different fixes.

    A new replica set needs `rs.initiate()`. A member that restarted on another port no longer finds
    itself in the replica set's configuration, and would reject that command.
    """

    def find(options):
        uri = f"mongodb://127.0.0.1:{server.port}/{DATABASE}{options}"
        checked = run_check({**settings, "MONGO_URI": uri}, "--json", "--timeout", "2")
        assert checked.code == 1
        return checked.text("MongoDB", "reachable")

    server = start_mongod_alone(tmp_path, "--replSet", "mnc")
    try:
        for options in ("", "?replicaSet=mnc"):
            assert "not initiated; call rs.initiate()" in find(options)
        with MongoClient("127.0.0.1", server.port, directConnection=True) as client:
            members = [{"_id": 0, "host": f"127.0.0.1:{server.port}"}]
            client.admin.command("replSetInitiate", {"_id": "mnc", "members": members})
        server.stop()
        server = start_mongod_alone(tmp_path, "--replSet", "mnc")
        for options in ("", "?replicaSet=mnc"):
            assert "isn't in the configuration" in find(options)
    finally:
        server.kill()


def test_check_recognizes_documentdb_and_reports_that_it_has_no_change_streams(settings, mongod):
    """DocumentDB presents itself as a mongos, so a generic error wouldn't reveal the cause."""
    hello = {
        "isWritablePrimary": True,
        "msg": "isdbgrid",
        "localTime": 1_772_442_847_000,
        "maxWireVersion": 21,
        "internal": {"documentdb_versions": ["0.117-0", "0.117.0"], "kind": ""},
        "ok": 1.0,
    }
    with login_server(mongod.port, token_login(""), hello=hello) as server:
        uri = server.uri_of(DATABASE, "retryWrites=false")
        checked = run_check({**settings, "MONGO_URI": uri}, "--json", "--timeout", "5")
    assert checked.code == 1
    assert "DocumentDB, which has no change streams" in checked.text("MongoDB", "topology")


def test_reduced_metrics_are_suggested_for_many_collections(settings):
    """The full metrics of thousands of collections can overload Prometheus."""
    settings |= {"MONGO_WATCH_COLLECTIONS": ",".join(f"tenant_{it}" for it in range(1000))}
    checked = run_check(settings, "--json")
    assert checked.level("settings", "metrics") == "warning"
    assert "HTTP_METRICS=problems" in checked.text("settings", "metrics")


@pytest.mark.one_stream
def test_the_subject_count_estimate_covers_only_collections_with_ids_in_their_subjects(
    settings, tmp_path
):
    """`mnc check` estimates the number of distinct subjects, because each costs memory in NATS.

    The estimate is one subject per document. It leaves out a collection whose subject template has
    no `{id}`, and a view, which has no events.
    """
    with MongoClient(settings["MONGO_URI"]) as client:
        database = client.get_default_database()
        for name, count in {"users": 3, "orders_1": 20, "clicks": 100}.items():
            database[name].insert_many({} for _ in range(count))
        database.create_collection("seen", viewOn="clicks")
        path = tmp_path / "mnc.toml"
        path.write_text(
            '[[collections]]\nmatch = "clicks"\n'
            'nats_subject = "{stream}.{collection}.{operation}.all"\n'
        )
        watched = "users,orders_*,clicks,seen,missing"
        settings |= {"MONGO_WATCH_COLLECTIONS": watched, "MNC_CONFIG": str(path)}
        checked = run_check(settings, "--json")
        assert checked.level("NATS", "subject memory") == "ok"
        assert "23 documents make 23 subjects" in checked.text("NATS", "subject memory")
        with failing(client, "count", code=_UNAUTHORIZED, app="mnc check"):
            checked = run_check(settings, "--json")
    assert checked.level("NATS", "subject memory") == "unknown"
    assert "lacks the privilege to count users" in checked.text("NATS", "subject memory")
