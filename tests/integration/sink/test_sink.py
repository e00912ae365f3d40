"""`mnc-postgres` keeps tables equal to their collections, or reports what is wrong."""

import os
import re
import shlex
import signal
import sys
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import psycopg
import pytest
from bson import Decimal128, ObjectId
from pymongo import MongoClient
from tests.support.checklist import CHECKLIST
from tests.support.consumers import copy_clients, run_tool
from tests.support.guarded import DATABASE, guarded_mongod
from tests.support.jetstream import ask_jetstream
from tests.support.manual import code_blocks, permissions_block
from tests.support.postgres import TENANT, running_postgres
from tests.support.released import LAST_RELEASE, released_version
from tests.support.sinks import OPERATIONS, TIMEOUT_S, wait_until_equal
from tests.support.waiting import wait_until

from mnc.encode.document_id import encode_document_id, to_key

_ROOT = Path(__file__).parents[3]


def test_the_sink_replicates_several_collections_whose_subjects_have_no_document_id(make_world):
    """NATS_SUBJECT has no `{id}`, so the Postgres sink can't take row keys from the subjects.

    Similar ids, such as 42 and "42", stay separate rows, even after a standby sink takes over.
    """
    world = make_world(NATS_SUBJECT="{stream}.{operation}.{collection}.all")
    object_id = ObjectId()
    world.users.insert_many({"_id": each} for each in (42, "42", object_id, str(object_id)))
    world.deployment.db["movies"].insert_one({"_id": 1, "title": "Heat"})
    world.deployment.start_ready()
    first = world.sink("users", "movies")
    first.wait_for("the table is complete", times=2)
    assert world.query('select id from movies where document @> \'{"title": "Heat"}\'') == [("1",)]
    standby = world.sink("users")
    standby.wait_for("waiting until another sink")
    first.wait_for("0 pending, lag")
    assert first.exit_code(signal.SIGTERM) == 0
    world.users.delete_many({"_id": {"$in": ["42", object_id]}})
    world.wait_until_equal()
    world.users.drop()
    world.wait_until_equal()
    world.wait_until_complete(True)


@pytest.mark.sample
def test_documents_that_jsonb_rejects_are_kept(make_world):
    """Postgres' `jsonb` can't hold U+0000, or characters outside the database's encoding.

    The sink stores such a document as text in the column `original`, so replication continues.
    """
    world = make_world(encoding="LATIN1")
    texts = {1: "a\0b", 2: "\\u0000", 3: "\\\0", 4: "é€😀", 5: "é", 6: "€\0"}
    world.users.insert_many({"_id": key, "text": text} for key, text in texts.items())
    world.deployment.start_ready()
    world.sink("users").wait_for("the table is complete")
    world.wait_until_equal()
    assert world.query("select id from users where original is null order by id") == [
        ("2",),
        ("5",),
    ]
    assert world.verify() == (0, ["the table matches the stream; rows compared: 6"])


def test_verify_lists_the_rows_that_differ(make_world):
    """The test edits, deletes and adds rows in Postgres, and a snapshot then repairs them."""
    world = make_world(NATS_PAYLOAD="event")
    world.users.insert_many({"_id": number, "text": "a\0b" * number} for number in range(4))
    world.deployment.start_ready()
    world.sink("users").wait_for("the table is complete")
    assert world.query("select document->>'text' from users where id = '1'") == [("a\ufffdb",)]
    world.users.delete_one({"_id": 3})
    world.wait_until_equal()
    assert world.verify() == (0, ["the table matches the stream; rows compared: 3"])
    world.query(
        "update users set document = '{}' where id = '0'; delete from users where id = '2';"
        "insert into users values ('3', '{}', 1), ('ada', '{}', null)"
    )
    code, lines = world.verify()
    assert (code, lines[:-1]) == (1, ["different 0", "missing 2", "extra 3", "extra ada"])
    world.snapshot()
    world.wait_until_equal()


def test_the_sink_exits_and_names_the_mnc_settings_that_it_requires(make_world):
    """Without drop events or full documents, the table would silently diverge."""
    world = make_world()
    world.users.insert_one({"_id": 1})
    connector = world.deployment.start_ready(
        NATS_PAYLOAD="event", MONGO_FULL_DOCUMENT="off", MONGO_WATCH_OPERATIONS="insert,update"
    )
    world.users.update_one({"_id": 1}, {"$set": {"n": 1}})
    wait_until(lambda: connector.counted("events_published") >= 2, what="the update")
    sink = world.sink("users")
    assert sink.exit_code() == 1
    assert f"MONGO_FULL_DOCUMENT=updateLookup MONGO_WATCH_OPERATIONS={OPERATIONS}" in sink.said
    assert world.query("table users") is None
    assert connector.terminate() == 0
    world.deployment.start_ready()
    world.snapshot()
    world.sink("users").wait_for("the table is complete")  # past the update without a document
    world.wait_until_equal()


def test_an_update_without_its_post_image_marks_a_table_as_incomplete(make_world):
    """The sink accepts `whenAvailable`, and advises no setting that would affect other handlers."""
    world = make_world(NATS_PAYLOAD="event", MONGO_FULL_DOCUMENT="whenAvailable")
    world.users.insert_one({"_id": 1})

    def update(*, has_image):
        world.deployment.db.command(
            "collMod", "users", changeStreamPreAndPostImages={"enabled": has_image}
        )
        world.users.update_one({}, {"$inc": {"n": 1}})

    update(has_image=True)
    world.deployment.start_ready()
    sink = world.sink("users")
    sink.wait_for("the table is complete")
    update(has_image=True)
    world.wait_until_equal()
    update(has_image=False)
    world.wait_until_complete(False)
    sink.wait_for("enable changeStreamPreAndPostImages")
    world.snapshot()
    world.wait_until_complete(True)
    world.wait_until_equal()
    assert "updateLookup" not in sink.said


def test_missing_events_mark_a_table_as_incomplete_until_the_next_snapshot(make_world):
    """The Postgres sink reports when its table may lack changes, and a snapshot repairs the table.

    The test covers documents written before mnc first started, and events that were removed from
    the stream before the sink read them.
    """
    world = make_world(MONGO_SNAPSHOT="never")
    world.users.insert_many({"_id": number} for number in range(3))
    world.deployment.start_ready()
    world.users.insert_one({"_id": 3})
    sink = world.sink("users")
    sink.wait_for("run `mnc snapshot users`")
    assert world.verify()[0] == 1
    world.snapshot()
    world.wait_until_complete(True)
    for removed, later in ((0, []), (1, [4])):
        sink.kill()
        world.users.delete_one({"_id": removed})
        for each in later:
            world.users.insert_one({"_id": each})
        world.remove(f"delete.{removed}")
        sink = world.sink("users")
        sink.wait_for("was removed before it was read")
        sink.wait_for("the table is incomplete")  # although the stream has an earlier snapshot
        world.snapshot()
        world.wait_until_equal()
        world.wait_until_complete(True)


def test_erasing_events_that_the_sink_has_already_read_is_not_reported_as_a_loss(make_world):
    """An operator purges one document's events from the stream, as for a privacy request.

    They include the last event that the Postgres sink applied. After a restart, the sink must not
    conclude from that event's absence that it has missed changes.
    """
    world = make_world()
    world.users.insert_many({"_id": number} for number in range(3))
    world.deployment.start_ready()
    sink = world.sink("users")
    sink.wait_for("the table is complete")
    world.users.delete_one({"_id": 1})
    world.wait_until_equal()
    sink.kill()
    world.remove("*.1")
    sink = world.sink("users")
    sink.wait_for("0 pending")
    world.users.insert_one({"_id": 4})
    world.wait_until_equal()
    assert "ERROR" not in sink.said
    assert world.verify()[0] == 0


def test_the_sink_converts_a_json_table_that_the_last_release_can_then_take_over(make_world):
    """The table has a `json` column, bucket keys as ids, and a position of three numbers.

    An update must change the existing row instead of adding a second one. While a view prevents
    the conversion, only that table stops.
    """
    world = make_world(NATS_KV_BUCKET="{collection}")
    connector = world.deployment.start_ready()
    world.users.insert_one({"_id": "ann@example.com"})
    stream, url = world.deployment.stream, world.deployment.nats_url
    query = {"last_by_subj": f"{stream}.users.insert.*"}

    def inserted():
        return ask_jetstream(url, f"STREAM.MSG.GET.{stream}", query).get("message")

    wait_until(inserted, timeout_s=TIMEOUT_S, what="the insert")
    seq, created = inserted()["seq"], ask_jetstream(url, f"STREAM.INFO.{stream}")["created"]
    key = to_key(encode_document_id("ann@example.com"))
    world.query(
        f"""
        create table users (id text primary key, document json not null, seq bigint);
        create table users_progress (position text not null, snapshot bigint not null);
        insert into users values ('{key}', '{{"_id":"ann@example.com"}}', {seq});
        insert into users_progress select concat_ws('@', {seq}, s, s), 0
        from floor(extract(epoch from '{created}'::timestamptz)) as s;
        create view report as select document from users""",
        as_tenant=True,
    )
    reader = world.sink("users", "--verify")
    assert (reader.exit_code(), "converts them to jsonb" in reader.said) == (1, True)
    blocked = world.sink("users", "movies")
    blocked.wait_for("view report depends on")
    blocked.wait_for("movies: the table is complete")
    blocked.kill()
    world.query("drop view report")
    for number, env in enumerate([{}, released_version(LAST_RELEASE)]):
        sink = world.sink("users", **env)
        world.wait_for_rows("select pg_typeof(document)::text from users", [("jsonb",)])
        world.users.update_one({}, {"$set": {"text": f"a\0{number}"}})
        world.wait_until_equal()
        assert world.verify() == (0, ["the table matches the stream; rows compared: 1"])
        assert "ERROR" not in sink.said
        sink.kill()
    assert connector.is_alive


def test_configuration_mistakes_make_the_sink_exit_with_an_explanation(make_world, postgres):
    """Each mistake has its own message, and no message reveals a password."""
    world = make_world()
    database = world.deployment.database
    world.query(f"create table movies (id int); create role {database} login password 'hunter2'")
    for arguments, code, text in (
        (["movies"], 1, "choose another name with --table"),
        (["faq?", "--table", "faq", "--verify"], 1, "there is no table faq"),
        (["users", "--verify"], 1, "there is no table users"),
        (["users", "--stream", "other"], 1, "NATS has no stream other"),
        (["users", "--nats-url", "nats://a:hunter2@127.0.0.1:port"], 1, "NATS URL is invalid"),
        (["users", "--postgres-url", "postgres:hunter2"], 1, "Postgres URL is invalid"),
        (["users", "--postgres-url", postgres.url("a:hunter2")], 1, "rejects the login"),
        (["users", "--postgres-url", postgres.url(f"{database}:hunter2")], 1, "CREATE on a schema"),
        (["order_*", "--table", "orders"], 2, "--table takes a single collection"),
        (["users", "users_progress"], 2, "two tables would be called users_progress"),
    ):
        sink = world.sink(*arguments)
        assert (sink.exit_code(), text in sink.said) == (code, True), sink.said
        assert "hunter2" not in sink.said


# --- from an existing collection to a verified table, with only the manual -----------------------


def _users_of_nats():
    of_mnc = permissions_block("the connector")
    of_sink = permissions_block("a follower or the Postgres sink")
    of_sink = of_sink.replace("_INBOX_mailer", "_INBOX_sink")
    return f"""no_auth_user: operator
    authorization {{ users: [
        {{user: operator, password: operator}}
        {{user: mnc, password: for-mnc\n{of_mnc}}}
        {{user: sink, password: secret\n{of_sink}}}
    ] }}"""


class _Shell:
    """Runs the manual's commands, with this test's ports."""

    def __init__(self, deployment, start, folder, ports):
        self._deployment, self._start, self._folder, self._ports = deployment, start, folder, ports
        site = folder / "site"
        self.env = {"PATH": f"{site / 'bin'}:{os.environ['PATH']}", "PYTHONPATH": str(site)}

    def run(self, line, *, exit_code=0):
        """Return the process of a line that ends with `&`, and else what the command printed."""
        for usual, port in self._ports.items():
            line = line.replace(f":{usual}", f":{port}")
        words = shlex.split(line.replace("$POSTGRES_URL", self.env.get("POSTGRES_URL", "")))
        match words:
            case ["export", *assignments]:
                variables = dict(each.split("=", 1) for each in assignments)
                self.env |= variables
                variables.pop("POSTGRES_URL", None)
                self._deployment.settings |= variables
            case ["mnc", "serve", _, "&"]:
                return self._deployment.start_ready()
            case ["mnc", *arguments]:
                result = self._deployment.run(*arguments)
                assert result.returncode == 0, result
            case ["pip", *arguments]:  # the extra's packages are installed
                options = ["--no-deps", "--no-build-isolation", "--target", self._folder / "site"]
                checkout = copy_clients(self._folder)
                run_tool(sys.executable, "-m", "pip", *arguments, *options, cwd=checkout)
            case [*command, _, "&"]:
                return self._start(command, self.env)
            case _:
                process = self._start(words, self.env)
                assert process.exit_code() == exit_code, process.said
                return process.said
        return None


@pytest.mark.nightly
@pytest.mark.short_timers("freshness")
def test_the_manuals_commands_for_reporting_monitoring_and_nightly_verification_work(
    make_world, start_process
):
    """An analyst's role can run the join and see the progress, but can't read raw tables."""
    role = code_blocks("postgres.md", "Start the sink")[1]
    (join,) = code_blocks("postgres.md", "Query the tables")
    (monitoring,) = code_blocks("postgres.md", "Monitor the sink")
    _, rejected = code_blocks("postgres-reference.md", "Documents that Postgres rejects")
    world, key = make_world(collections=["users", "orders"]), ObjectId()
    world.users.insert_one({"_id": key, "name": "Ada"})
    order = {"userId": key, "address": {"city": "Bern"}, "placed": datetime.now(UTC)}
    order["items"] = [{"quantity": 1, "price": Decimal128("12.50")}]
    world.deployment.db["orders"].insert_many([{**order}, {**order}])
    world.deployment.start_ready()
    database = world.deployment.database
    url = world.url_of(f"{database}_analyst")
    # Roles belong to the whole server, so the test's own roles replace the manual's.
    role = role.replace("create schema sink authorization sink;", "create schema sink;")
    role = re.sub("(?m)^(create role|grant sink).*", "", role)
    role = re.sub("(authorization|for role) sink", rf"\1 {TENANT}", role)
    world.query(f"grant {database}_analyst to {TENANT} with admin option")
    world.query(role.replace("analyst", f"{database}_analyst"), as_tenant=True)
    world.query(f"alter database {database} set search_path = sink")
    sink = world.sink("users", "orders", "--view-schema", "analytics")
    sink.wait_for("the table is complete", times=2)
    with psycopg.connect(url, autocommit=True) as analyst:
        sink.wait_for("'orders__items' in analytics was created")
        world.wait_for_rows("select name from analytics.users", [("Ada",)])
        assert analyst.execute(join).fetchall() == [("Ada", "Bern", 25)]
        wait_until(
            lambda: (
                world.users.update_one({}, {"$inc": {"n": 1}}) and world.query(monitoring) == []
            ),
            timeout_s=TIMEOUT_S,
            what="a fresh table",
        )
        progress = "select complete, source_until > now() - interval '2 min' from mnc_progress"
        assert analyst.execute(f"{progress} where view_name = 'users'").fetchall() == [(True, True)]
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            analyst.execute("table sink.users")
    world.query("alter table users add check (document ? 'name')")
    world.users.insert_one({"_id": 1})
    wait_until(lambda: world.query(monitoring), timeout_s=TIMEOUT_S, what="the alarm")
    assert [(it[0], it[2]) for it in world.query(rejected)] == [("1", '{"_id":1}')]
    world.users.delete_one({"_id": 1})
    manual = (_ROOT / "docs" / "postgres.md").read_text()
    (command,) = re.findall("`(mnc snapshot '.*?)`", manual)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    snapshots = start_process(["bash", "-c", command], world.deployment.settings | {"PATH": path})
    assert (snapshots.exit_code(), snapshots.said.count("published")) == (0, 2), snapshots.said
    for line in code_blocks("postgres.md", "Verify a table")[1].splitlines():
        program, *arguments = line.split()
        if program == "mnc":
            assert world.deployment.run(*arguments).returncode == 0
        else:
            assert world.sink(*arguments).exit_code() == 0


@pytest.mark.short_timers("requests")
def test_the_manuals_trigger_keeps_deleted_documents(make_world):
    """The recipe follows an update, a delete, a snapshot and a drop."""
    world = make_world(collections=["orders"], NATS_PAYLOAD="event")
    orders = world.deployment.db["orders"]
    orders.insert_many({"_id": key, "items": "a\0b" if key == 4 else []} for key in range(7))
    world.deployment.start_ready()
    sink = world.sink("orders")
    sink.wait_for("the table is complete")
    world.query(*code_blocks("postgres-reference.md", "Keep deleted documents"), as_tenant=True)

    def expect(*, deleted):
        world.wait_for_rows("select id::int from orders_deleted order by 1", [*zip(deleted)])

    orders.update_one({"_id": 0}, {"$set": {"items": [{"sku": "d", "price": 2}]}})
    orders.delete_many({"_id": {"$in": [1, 2]}})
    expect(deleted=[1, 2])

    orders.insert_one({"_id": 2})
    world.query("insert into orders (id, seq, document) values ('7', 1, '{}')")  # a lost delete
    assert world.deployment.run("snapshot", "orders", "--wait").returncode == 0
    expect(deleted=[1, 7])
    orders.drop()
    expect(deleted=range(8))
    kept = dict(
        world.query("select id, coalesce(original, document::text)::json from orders_deleted")
    )
    assert (kept["0"]["items"], kept["4"]["items"]) == ([{"sku": "d", "price": 2}], "a\0b")
    assert "set aside" not in sink.said


def _interrupt(users, postgres, kill):
    """Kill a process while changes are being applied, and write more right afterwards."""

    def write():
        users.update_many({"_id": {"$lt": 1500}}, {"$inc": {"n": 1}})
        users.delete_one({"_id": {"$gt": 2000}})
        users.insert_one({"_id": str(ObjectId())})

    last_seq = partial(postgres.query, "select max(seq) from sink.users")
    before = last_seq()
    write()
    wait_until(lambda: last_seq() != before, timeout_s=TIMEOUT_S, what="progress")
    kill()
    write()


def test_a_sink_set_up_from_the_manual_stays_correct_when_each_component_crashes(
    deploy, start_own_nats, start_process, tmp_path
):
    """The sink, mnc, Postgres, NATS and MongoDB are killed in turn while writes continue.

    All logins have the least privileges. At the end, the expiry of events that the sink has already
    read must cause no error.
    """
    publish, role, start, check = code_blocks("postgres.md", "Start the sink")
    nats = start_own_nats(tmp_path / "nats", extra_config=_users_of_nats())
    with (
        guarded_mongod(tmp_path / "mongodb") as mongod,
        MongoClient(mongod.uri) as root,
        running_postgres() as postgres,
    ):
        users = root[DATABASE]["users"]
        users.insert_many({"_id": number, "name": "Ada", "n": 0} for number in range(2500))
        users.insert_one({"_id": "large", "text": "x" * 1_200_000})
        deployment = deploy(
            mongod=mongod,
            nats_server=nats,
            NATS_INBOX_PREFIX="_INBOX_mnc",
            collections=["users"],
            make_stream=False,
            MONGO_URI=mongod.uri_of("minimal"),
            NATS_SERVER_URL=nats.url.replace("//", "//mnc:for-mnc@"),
            NATS_STREAM_NAME="cs",
            MONGO_WATCH_OPERATIONS=OPERATIONS,
            **CHECKLIST.settings,
        )
        shell = _Shell(deployment, start_process, tmp_path, {4222: nats.port, 5432: postgres.port})
        install, _, *serve = publish.splitlines()  # the deployment has MongoDB's settings
        start, check = start.replace(" orders", ""), check.replace(" orders", "")
        *_, connector = map(shell.run, [install.replace(" . ", " "), *serve])
        shell.env["NATS_SERVER_URL"] = nats.url.replace("//", "//sink:secret@")
        shell.env["NATS_INBOX_PREFIX"] = "_INBOX_sink"
        postgres.query(role, as_tenant=True)
        *_, sink = map(shell.run, start.splitlines())
        sink.wait_for("the table is complete")
        sink.wait_for("was created")
        selected, verified = map(shell.run, check.splitlines())
        assert "users: the table matches the stream; rows compared: 2501" in verified
        assert "Ada" in selected

        interrupt = partial(_interrupt, users, postgres)
        interrupt(sink.kill)
        sink = shell.run(start.splitlines()[-1])
        interrupt(connector.kill)
        connector = deployment.start_ready()
        interrupt(postgres.crash)
        postgres.start()
        interrupt(nats.kill)
        nats = start_own_nats(tmp_path / "nats", port=nats.port, extra_config=_users_of_nats())
        interrupt(mongod.crash_and_restart)
        wait_until_equal(users, postgres.query, "sink.users")
        _, verified = map(shell.run, check.splitlines())
        assert "users: the table matches the stream; rows compared: 2501" in verified

        # Everything expires while the sink is down, but it had read everything.
        assert sink.exit_code(signal.SIGTERM) == 0
        assert "ERROR" not in sink.said
        connector.kill()
        deployment.start_ready(NATS_STREAM_MAX_AGE="5s")
        wait_until(
            lambda: ask_jetstream(nats.url, "STREAM.INFO.cs")["state"]["messages"] == 1,
            timeout_s=TIMEOUT_S,
            what="only the marker to be left",
        )
        sink = shell.run(start.splitlines()[-1])
        sink.wait_for("0 pending")
        assert "rows not compared: 2501" in shell.run(check.splitlines()[1], exit_code=3)
        assert "ERROR" not in sink.said
        assert not re.search("sink.*Violation", nats.log_path.read_text())
