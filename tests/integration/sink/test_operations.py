"""`mnc-postgres` runs unattended: with many tables, beside other sinks, and under monitoring."""

import signal

import psycopg
import pytest
from tests.support.credentials import Authority, Operator
from tests.support.jetstream import ask_jetstream
from tests.support.postgres import TENANT
from tests.support.released import LAST_RELEASE, released_version
from tests.support.sinks import CLIENT_PATH, SINK, TIMEOUT_S
from tests.support.soak import variants
from tests.support.waiting import wait_until

from mnc.commands.embedded.servers import free_port

_WAITING = "waiting until another sink"


def _wait_for_state(sink, collection, state):
    wait_until(
        lambda: sink.metric("table_state", collection=collection, state=state),
        timeout_s=TIMEOUT_S,
        what=f"{collection} to be {state}",
    )


def test_a_problem_with_one_table_does_not_stop_the_other_tables(make_world):
    """One table has the wrong columns, and another is locked by a different session.

    `/readyz` reports both tables, and each resumes once its problem is fixed.
    """
    world = make_world(collections=["users", "movies", "orders"])
    for name in world.deployment.collections:
        world.deployment.db[name].insert_one({"_id": 1})
    world.query("create table movies (title text)")
    world.deployment.start_ready()
    sink = world.monitored_sink("users", "movies", "orders")
    sink.wait_for("the table is complete", times=2)
    sink.wait_for("movies exists, but doesn't have the columns")
    with psycopg.connect(world.env["POSTGRES_URL"]) as other:
        other.execute("lock table orders")
        world.deployment.db["orders"].insert_one({"_id": 2})
        _wait_for_state(sink, "orders", "waiting")
        world.query("create index ages on users (((document->>'age')::int))")
        world.users.insert_many([{"_id": 2, "age": "unknown"}, {"_id": 3}])
        world.wait_until_equal()
        answer = sink.get("/readyz")
        assert answer.status_code == 503
        assert [it.partition(":")[0] for it in answer.text.splitlines()] == ["movies", "orders"]
        assert "another session has locked the table" in answer.text
        assert sink.metric("table_state", collection="movies", state="stopped") == 1
    sink.wait_for("users: set aside the change with seq")
    wait_until(lambda: sink.metric("rows_set_aside", table="users") == 1, what="the count")
    world.query("drop table movies; drop index ages")
    for name in "movies", "orders":
        world.wait_until_equal(name)
    sink.wait_for("users: changes that are still set aside: 0")
    assert [sink.get(path).status_code for path in ("/readyz", "/livez", "/")] == [200, 200, 404]
    assert "waiting for Postgres" not in sink.said


@pytest.mark.nightly
def test_an_idle_table_is_refilled_after_a_truncate_and_fails_over_from_a_frozen_sink(make_world):
    """The Postgres sink recovers from two faults even though no new events arrive.

    First, someone truncates the table, and the sink refills it. Then the sink is frozen with
    SIGSTOP, which leaves its TCP connection alive, and a standby sink takes over. The table's
    monitoring timestamp, `current_until`, advances again only after that takeover.
    """
    world = make_world()
    world.users.insert_many({"_id": number} for number in range(3))
    world.deployment.start_ready()
    first = world.sink("users")
    first.wait_for("the table is complete")
    world.query("truncate users")
    first.wait_for("the table was truncated")
    world.wait_until_equal()
    world.wait_until_complete(True)
    standby = world.monitored_sink("users")
    standby.wait_for(_WAITING)
    assert (standby.get("/readyz").status_code, standby.metric("lag_seconds")) == (200, None)
    first.signal(signal.SIGSTOP)
    ((frozen_at,),) = world.query("select now()::text")
    is_newer = f"select current_until > '{frozen_at}' from users_progress"
    assert world.query(is_newer) == [(False,)]
    world.wait_for_rows(is_newer, [(True,)])
    _wait_for_state(standby, "users", "replicating")
    assert standby.metric("table_complete") == 1
    first.signal(signal.SIGCONT)
    first.wait_for(_WAITING)


def test_the_last_sink_release_and_the_current_version_can_take_over_each_others_table(make_world):
    """In an upgrade or a rollback, two versions of the Postgres sink are started for one table.

    The second waits for the first to exit, and then resumes from the saved position. A sink that
    writes to another schema doesn't have to wait.
    """
    world = make_world()
    world.users.insert_one({"_id": 0})
    world.deployment.start_ready()
    old_env = released_version(LAST_RELEASE)
    active = world.sink("users", **old_env)
    active.wait_for("the table is complete")
    for number, env in enumerate([{}, old_env, {}], 1):
        standby = world.sink("users", **env)
        standby.wait_for(_WAITING)
        assert active.exit_code(signal.SIGTERM) == 0
        world.users.insert_one({"_id": number})
        world.wait_until_equal()
        assert "from after message" in standby.said
        assert "ERROR" not in standby.said
        active = standby
    world.wait_until_complete(True)
    world.sink("users", "--schema", "Team B's 100%").wait_for("the table is complete")
    assert world.query("""select count(*) from "Team B's 100%".users""") == [(4,)]


def test_the_last_sink_release_and_the_current_version_finish_each_others_snapshots(make_world):
    """The Postgres sink is killed halfway through a snapshot, and another version takes over.

    The snapshot skips unchanged rows, and the successor must not delete those at its end.
    """
    world, old_env = make_world(), released_version(LAST_RELEASE)
    world.users.insert_many({"_id": number} for number in range(2500))
    world.deployment.start_ready()
    active = world.sink("users")
    active.wait_for("the table is complete")
    blocked = "select 1 from pg_stat_activity where datname = current_database() and wait_event = "
    for env in old_env, {}, {}:
        world.query("insert into users values ('gone', '{}', 1)")
        world.query("update users set document = '{}' where id = '2499'")
        ((last_seq,),) = world.query("select max(seq) from users")
        with psycopg.connect(world.env["POSTGRES_URL"]) as other:
            other.execute("select from users where id = '2499' for update")
            world.snapshot()
            world.wait_for_rows(f"{blocked} 'transactionid'", [(1,)])
            assert world.query(f"select snapshot > {last_seq} from users_progress") == [(True,)]
            active.kill()
        active = world.sink("users", **env)
        world.wait_until_equal()
        assert "ERROR" not in active.said
    assert world.query(f"select id from users where seq > {last_seq}") == [("2499",)]
    assert world.verify("--every-row")[0] == 0


def test_a_sink_works_within_the_limits_of_a_hosted_database(make_world, tmp_path):
    """The Postgres sink fills and empties a table under three limits of a hosted database.

    Its role may open only one connection. Statements time out after 80 ms, yet the sink must finish
    a slower delete when the collection is dropped. Every table is published for logical
    replication, so each table that the sink updates needs a replica identity.
    """
    world = make_world()
    world.users.insert_many({"_id": number} for number in range(3))
    world.deployment.start_ready()
    role = world.deployment.database
    url_file = tmp_path / "url"
    url_file.write_text(f"{world.url_of(role)}\r\n", encoding="utf-8-sig")
    world.query(
        f"create schema authorization {role}; alter role {role} set statement_timeout = '80ms';"
        f"alter role {role} connection limit 1; create publication everything for all tables"
    )
    sink = world.sink("users", POSTGRES_URL="", POSTGRES_URL_FILE=str(url_file))
    sink.wait_for("the table is complete")
    world.wait_for_rows(f"select count(*) from {role}.users", [(3,)])
    world.query(
        "create function slow() returns trigger language plpgsql as"
        " 'begin perform pg_sleep(0.1); return null; end';"
        f"create trigger slow after delete on {role}.users execute function slow()"
    )
    world.users.drop()
    world.wait_for_rows(f"select count(*) from {role}.users", [(0,)])
    assert "too many connections" not in sink.said


def test_verify_fails_if_it_can_compare_no_rows(make_world):
    """`mnc-postgres --verify` compares rows with their events, so an empty stream proves nothing.

    One comparable row is enough to pass, except with `--every-row`, which needs an event for each.
    """
    world = make_world()
    world.users.insert_many({"_id": number} for number in range(3))
    world.deployment.start_ready()
    world.sink("users").wait_for("the table is complete")
    world.remove(">")
    code, lines = world.verify()
    assert (code, lines[0]) == (3, "the table can't be verified; rows compared: 0")
    world.users.insert_one({"_id": 3})
    world.wait_until_equal()
    assert (world.verify()[0], world.verify("--every-row")[0]) == (0, 3)
    world.snapshot()
    assert world.verify("--every-row") == (0, ["the table matches the stream; rows compared: 4"])


def test_verify_reports_a_change_that_postgres_rejects_only_if_the_rejection_persists(make_world):
    """The Postgres sink retries changes that violate a constraint, and `--verify` waits for that.

    Brief rejections are normal, for example when a row arrives before the row that its foreign key
    refers to.
    """
    world = make_world()
    world.deployment.start_ready()
    world.sink("users").wait_for("the table is complete")
    world.query("alter table users add constraint rule check (not document ? 'odd')")
    world.users.insert_one({"_id": 1, "odd": True})
    world.wait_for_rows("select set_aside from users_progress", [(1,)])
    code, lines = world.verify()
    assert (code, lines[0], len(lines)) == (1, "rejected 1", 2)
    verify = world.sink("users", "--verify")
    world.wait_for_rows(
        "select count(*) from pg_stat_activity"
        " where datname = current_database() and query like 'select id from %mnc_set_aside%'",
        [(1,)],
    )
    world.query("alter table users drop constraint rule")
    assert verify.exit_code() == 0


@pytest.mark.short_timers("retirements")
def test_a_sink_with_a_glob_follows_collections_as_they_are_created_and_dropped(make_world):
    """The Postgres sink creates a table for each new collection that matches its glob.

    If a collection is dropped while the sink is down, the sink empties its table after restarting.
    """
    world = make_world(MONGO_WATCH_COLLECTIONS="*")
    deployment, long_name = world.deployment, "x" * 70
    for name in "users", "audit_1", "gone", "a.b", f"{deployment.database}_2Ea_2Eb", long_name:
        deployment.db[name].insert_one({"_id": 1})
    deployment.start_ready()
    entries = f"{deployment.database}.*", "!audit_?", "--schema=shop"
    world.query(f"alter database {deployment.database} set search_path = shop")
    sink = world.sink(*entries)
    sink.wait_for("the table is complete", times=4)
    sink.wait_for("belongs to the collection")
    deployment.db["later"].insert_one({"_id": 1})
    world.wait_until_equal("later")
    assert world.query("select complete from later_progress") == [(True,)]  # without a snapshot
    assert world.sink("later", "--verify", "--every-row").exit_code() == 0
    assert world.query("table audit_1") is None
    sink.kill()
    deployment.db["gone"].drop()
    query = (
        f"STREAM.INFO.{deployment.stream}",
        {"subjects_filter": f"{deployment.stream}_position.gone"},
    )
    wait_until(
        lambda: "subjects" not in ask_jetstream(deployment.nats_url, *query)["state"],
        timeout_s=TIMEOUT_S,
        what="the retirement",
    )
    sink = world.monitored_sink(*entries)
    sink.wait_for("gone: the collection was dropped, and its table is empty")
    assert (world.query("table gone"), sink.metric("table_state", collection="gone")) == ([], None)
    deployment.db["gone"].insert_one({"_id": 2})
    world.wait_until_equal("gone")
    world.wait_for_rows("select complete from gone_progress", [(True,)])


@pytest.mark.short_timers("retirements")
def test_a_table_name_conflict_affects_only_that_collection_and_ends_when_it_is_dropped(make_world):
    """The Postgres sink stops only `movies` if an unrelated table already has that name.

    For `users`, the sink still checks the table (it warns about a cascading foreign key).
    Dropping the MongoDB collection `movies` ends the conflict, and the sink becomes ready.
    """
    world = make_world(MONGO_WATCH_COLLECTIONS="*")
    world.query(
        "create table movies (title text primary key);"
        "create table users (id text primary key, document jsonb, seq bigint, original text,"
        " likes text references movies on delete cascade)",
        as_tenant=True,
    )
    for name in "users", "movies":
        world.deployment.db[name].insert_one({"_id": 1})
    world.deployment.start_ready()
    sink = world.monitored_sink("*")
    sink.wait_for("the foreign key users_likes_fkey")
    _wait_for_state(sink, "movies", "stopped")
    world.deployment.db["movies"].drop()
    wait_until(lambda: sink.get("/readyz").is_success, timeout_s=TIMEOUT_S, what="readiness")


@pytest.mark.parametrize(
    ("encoding", "newline"),
    [("utf-8-sig", "\r\n"), *variants(("utf-8", " \n"))],
)
def test_a_nats_creds_file_may_have_a_bom_crlf_or_trailing_spaces(
    start_own_nats, start_process, tmp_path, encoding, newline
):
    """The Postgres sink logs in to NATS with a creds file that an editor has reformatted.

    The server has no stream, so an error about the missing stream proves that the login succeeded.
    """
    operator, path = Operator(), tmp_path / "user.creds"
    nats = start_own_nats(extra_config=operator.server_config())
    env = {"NATS_SERVER_URL": nats.url, "NATS_CREDS_FILE": str(path)}
    for text, answer in (operator.creds(), "NATS has no stream"), ("SU" * 29, "has no section"):
        path.write_bytes(text.replace("\n", newline).encode(encoding))
        sink = start_process([*SINK, "*", "--verify"], CLIENT_PATH | env)
        assert (sink.exit_code(), answer in sink.said) == (1, True), sink.said


def test_the_complete_column_is_null_while_an_error_stops_replication_to_a_table(make_world):
    """Alerts read `users_progress.complete` to learn whether the Postgres table has all documents.

    The value must not stay true while a revoked privilege blocks the sink's writes. The metric
    `table_complete` stays 1, because it only shows whether a snapshot is needed.
    """
    world = make_world()
    world.deployment.start_ready()
    sink = world.monitored_sink("users", "movies")
    sink.wait_for("the table is complete", times=2)
    world.query(f"revoke update on users from {TENANT}")
    world.users.insert_one({"_id": 1})
    world.wait_until_complete(None)
    assert sink.metric("table_complete", table="users") == 1
    sink.kill()
    world.query(f"grant update on users to {TENANT}")
    world.sink("users")
    world.wait_until_complete(True)
    assert world.query("select id from users") == [("1",)]


def test_a_sink_refuses_to_use_a_table_that_belongs_to_another_collection(make_world):
    """`mnc-postgres movies --table=users` exits instead of overwriting the rows of `users`.

    The table is protected whether or not its own sink is running. A collection `users` from another
    database is rejected too.
    """
    world, other = make_world(), make_world()
    world.users.insert_one({"_id": 1})
    for each in world, other:
        each.deployment.start_ready()
    owner = world.sink("users")
    owner.wait_for("the table is complete")
    for collection, where in ("movies", world), ("movies", world), ("users", other):
        sink = world.sink(collection, "--table=users", f"--stream={where.deployment.stream}")
        assert (sink.exit_code(), "belongs to the collection" in sink.said) == (1, True)
        owner.kill()
    reader = world.sink("movies", "--table=users", "--verify")
    assert (reader.exit_code(), "belongs to the collection" in reader.said) == (1, True)
    assert world.query("select id, complete from users, users_progress") == [("1", True)]
    world.query("update users_progress set database = null")
    owner = world.sink(f"{world.deployment.database}.users", "--table=users")
    owner.wait_for("from after message")
    owner.kill()
    world.query(sink.said.split("`")[1])
    world.sink("movies", "--table=users")
    world.wait_for_rows("table users", [])


def test_a_sink_uses_the_saved_position_to_detect_that_a_table_belongs_to_another_collection(
    make_world,
):
    """A progress table may lack the column that names its collection.

    It still has the stream position of the last applied event, from which the sink can infer the
    collection. A sink for any other collection exits, whether that collection's last event comes
    before or after the position.
    """
    world = make_world(collections=["users", "movies", "orders"])
    world.deployment.start_ready()
    owner = world.sink("users", "--table=people")
    world.sink("movies", "orders").wait_for("the table is complete", times=2)
    world.users.insert_one({"_id": 1})
    world.wait_for_rows("select id from people", [("1",)])
    owner.kill()
    world.query("alter table people_progress drop collection, drop database")
    for name in "users", "orders":
        world.deployment.db[name].insert_one({"_id": 2})
    world.wait_until_equal("orders")
    for name in "movies", "orders":
        sink = world.sink(name, "--table=people")
        assert (sink.exit_code(), "belongs to another collection" in sink.said) == (1, True)
    world.remove("insert.1")
    world.sink("users", "--table=people")
    world.wait_for_rows("select id from people order by id", [("1",), ("2",)])


@pytest.mark.parametrize("scheme", ["WS", "wss"])
def test_a_sink_reads_through_a_websocket_and_reconnects(
    make_world, start_own_nats, tmp_path, scheme
):
    """The Postgres sink replicates over `ws://` and `wss://`, even across a crash of NATS.

    The sink must also accept an upper-case scheme and a trailing comma in NATS_SERVER_URL.
    """
    port, tls, env = free_port(), "no_tls: true", {}
    if scheme == "wss":
        authority = Authority(tmp_path / "authority")
        tls = authority.issue("localhost").server_config(authority.path)
        env = {"NATS_TLS_CA_FILE": str(authority.path), "NATS_TLS_HOSTNAME": "localhost"}
    config = f'websocket {{ listen: "127.0.0.1:{port}", {tls} }}'
    nats = start_own_nats(tmp_path / "nats", extra_config=config)
    world = make_world(nats_server=nats)
    world.users.insert_many({"_id": number, "text": "x" * 400_000} for number in range(5))
    world.deployment.start_ready()
    world.sink("users", NATS_SERVER_URL=f"{scheme}://127.0.0.1:{port}/nats, ", **env)
    world.wait_until_equal()
    nats.kill()
    start_own_nats(tmp_path / "nats", port=nats.port, extra_config=config)
    world.users.delete_one({})
    world.wait_until_equal()
