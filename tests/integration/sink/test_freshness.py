"""The sink records up to which time in MongoDB a table is current, and never overstates it."""

import math
import re
from datetime import UTC, datetime

import pytest
from mnc_postgres.freshness import Claim, Claims
from mnc_postgres.plan import Progress
from tests.support.sharded_cluster import ShardedCluster
from tests.support.sinks import TIMEOUT_S
from tests.support.waiting import wait_until

pytestmark = pytest.mark.short_timers("freshness", "requests", "watches")


def _is_current(world, table, moment, column="source_until"):
    """Run the manual's query, with a moment in place of two minutes ago."""
    condition = f"complete and set_aside = 0 and {column} > '{moment}'"
    return world.query(f"select 1 from {table}_progress where ({condition}) is not true") == []


def _wait_until_current(world, table, column="source_until"):
    """Return a moment that the table has passed. Writes to `orders` advance the cluster time."""
    moment = datetime.now(UTC)

    def has_passed():
        world.deployment.db["orders"].replace_one({}, {"at": datetime.now(UTC)}, upsert=True)
        return _is_current(world, table, moment, column)

    wait_until(has_passed, timeout_s=TIMEOUT_S, what=f"{column} of {table}")
    return moment


def _is_stuck(world, table):
    """Return whether a table's `source_until` stays behind while its sink keeps writing."""
    moment = _wait_until_current(world, "orders")
    _wait_until_current(world, table, "current_until")
    return not _is_current(world, table, moment)


@pytest.mark.nightly
def test_the_monitoring_query_detects_a_paused_collection_a_dead_sink_and_a_dead_connector(
    make_world,
):
    """The Postgres sink records up to which time each table is current, for monitoring by SQL.

    That time must stop advancing in each of the three cases, or a stale table would raise no alert.
    It must keep advancing for a collection that is merely idle. With the stream's maximum age of 20
    seconds, mnc rewrites the markers of idle collections every few seconds.
    """
    world = make_world(
        collections=["users", "movies", "orders"], NATS_STREAM_MAX_AGE="20s", make_stream=False
    )
    deployment = world.deployment
    connector = deployment.start_ready()
    of_movies = world.sink(f"{deployment.database}.movies", "--table=movies")
    sink = world.monitored_sink("users", "orders", "unwatched")
    _wait_until_current(world, "users")
    _wait_until_current(world, "movies")
    assert sink.metric("source_lag_seconds", table="users") >= 0
    assert math.isnan(sink.metric("source_lag_seconds", table="unwatched"))

    of_movies.kill()
    assert deployment.run("pause", "users").returncode == 0
    wait_until(lambda: connector.log("lane.paused"), timeout_s=TIMEOUT_S, what="the pause")
    world.users.insert_one({"_id": 1})
    assert _is_stuck(world, "users")
    assert deployment.run("resume", "users").returncode == 0
    moment = _wait_until_current(world, "users")
    assert world.query("select id from users") == [("1",)]
    assert not _is_current(world, "movies", moment)

    connector.kill()
    assert not _is_current(world, "users", _wait_until_current(world, "users", "current_until"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = ShardedCluster(tmp_path_factory.mktemp("cluster"))
    yield cluster
    cluster.kill()


@pytest.mark.nightly
@pytest.mark.own_topology
def test_a_table_reported_as_up_to_date_has_the_changes_from_every_shard(cluster, make_world):
    """The Postgres sink records up to which time in MongoDB a table is current.

    Once that time has passed 500 inserts into a sharded collection, the table must have all 500
    rows. The time must advance even while the collection and one of the shards are idle.
    """
    world = make_world(
        mongod=cluster,
        collections=["users", "orders"],
        NATS_STREAM_MAX_AGE="20s",
        make_stream=False,
    )
    cluster.shard_collection(f"{world.deployment.database}.users", key="region", split=5)
    world.deployment.start_ready()
    world.sink("users").wait_for("the table is complete")
    world.users.insert_many({"region": number % 10} for number in range(500))
    _wait_until_current(world, "users")
    assert world.query("select count(*) from users") == [(500,)]


def test_a_table_is_not_reported_as_up_to_date_while_its_collection_has_a_dead_letter(make_world):
    """A change that became a dead letter never reaches the Postgres sink's table.

    The sink still applies later changes, but the time up to which it reports the table as current
    must not advance.
    """
    world = make_world(collections=["users", "orders"], NATS_OVERSIZE="deadletter")
    connector = world.deployment.start_ready()
    world.sink("users", "orders")
    world.users.insert_one({"text": "x" * 2_000_000})
    wait_until(
        lambda: re.search(r'code="dead_letters".* 1', connector.get("/metrics").text),
        timeout_s=TIMEOUT_S,
        what="the problem",
    )
    moment = _wait_until_current(world, "orders")
    world.users.insert_one({"_id": 1})
    world.wait_for_rows("select id from users", [("1",)])
    assert not _is_current(world, "users", moment)


@pytest.mark.nightly
def test_a_table_stays_up_to_date_after_a_delete_that_lacked_its_pre_image(make_world):
    """The delete has no tenant in its subject, but the sink reads the events of all tenants."""
    world = make_world(
        collections=["users"],
        NATS_SUBJECT="{stream}.{field:tenant}.{collection}.{operation}.{id}",
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable",
    )
    connector = world.deployment.start_ready()
    world.sink("users")
    world.users.insert_many([{"_id": 1, "tenant": "acme"}, {"_id": 2, "tenant": "acme"}])
    world.users.delete_one({"_id": 2})
    wait_until(
        lambda: "image_missing" in connector.get("/status").text,
        timeout_s=TIMEOUT_S,
        what="the problem",
    )
    _wait_until_current(world, "users")
    world.wait_for_rows("select id from users", [("1",)])


def test_a_missing_permission_for_the_freshness_subject_only_makes_freshness_unknown(
    make_world, start_own_nats
):
    """On `cs_freshness`, mnc announces up to which time in MongoDB the stream is current.

    A NATS user set up for an earlier version may not use that subject. mnc and the Postgres sink
    stay ready, and the sink leaves the time (`source_until`) null.
    """
    deny = '{deny: "cs_freshness"}'
    user = f"{{user: old, password: x, permissions: {{publish: {deny}, subscribe: {deny}}}}}"
    nats = start_own_nats(extra_config=f"no_auth_user: old\nauthorization {{users: [{user}]}}")
    world = make_world(
        nats_server=nats, collections=["orders"], make_stream=False, NATS_STREAM_NAME="cs"
    )
    connector = world.deployment.start_ready()
    sink = world.monitored_sink("orders", "--stream=cs")
    wait_until(
        lambda: nats.log_path.read_text().count("Violation") >= 2,
        timeout_s=TIMEOUT_S,
        what="both denials",
    )
    _wait_until_current(world, "orders", "current_until")
    assert world.query("select source_until from orders_progress") == [(None,)]
    assert [it.get("/readyz").status_code for it in (sink, connector)] == [200, 200]
    assert not connector.log("nats.permission_denied")
    assert nats.log_path.read_text().count("Publish Violation") == 1


@pytest.mark.parametrize(
    ("position", "complete", "expected_s"),
    [
        ("9@1", True, None),
        ("10@1", True, 1),
        ("4995@1", True, 499),
        ("10@2", True, None),
        ("10@1", False, None),
    ],
)
def test_a_tables_freshness_time_advances_only_after_it_has_applied_all_earlier_changes(
    position, complete, expected_s
):
    """A Postgres table's freshness time is the time in MongoDB up to which the table is current.

    mnc announces, for example, "all changes before 12:00 are in the stream up to message 10". The
    sink adopts 12:00 only once it has applied message 10 of that same stream, and only if the table
    lacks no documents. This holds even with 500 announcements waiting.
    """
    claims = Claims()
    for second in range(1, 501):
        claims.add(Claim(1, 10 * second, datetime.fromtimestamp(second, UTC)))
    until = claims.advance(Progress(position, complete=complete)).source_until
    assert (until and until.timestamp()) == expected_s


def test_a_freshness_time_received_during_a_reload_applies_when_the_reload_finishes():
    """A Postgres table's freshness time is the time in MongoDB up to which the table is current.

    If mnc announces such a time while a snapshot is reloading the table, as after `$out`, the table
    still lacks documents. The sink must remember the time and record it after the reload.
    """
    claims, before = Claims(), datetime.fromtimestamp(1, UTC)
    claims.add(Claim(1, 10, before))
    claims.advance(Progress("11@1", complete=False))
    assert claims.advance(Progress("15@1", complete=True)).source_until == before


@pytest.mark.nightly
def test_a_table_is_not_current_once_its_collection_has_another_stream(
    make_world, start_own_nats, tmp_path
):
    world = make_world(
        collections=["users", "movies", "orders"], nats_server=start_own_nats(), make_stream=False
    )
    deployment = world.deployment
    connector = deployment.start_ready()
    world.monitored_sink("users", "movies", "orders")
    _wait_until_current(world, "users")
    (config := tmp_path / "mnc.toml").write_text(
        'collections = [{match = "users", nats_stream_name = "audit"}]'
    )
    deployment.settings["MNC_CONFIG"] = str(config)
    assert "a sink or another temporary consumer" in deployment.run("check").stdout
    connector.terminate()
    deployment.start_ready()
    assert _is_stuck(world, "users")
