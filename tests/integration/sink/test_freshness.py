"""A table says up to which time in MongoDB it is current, and never claims more."""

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


def test_one_query_detects_a_pause_a_dead_sink_and_a_dead_connector_but_not_quiet(make_world):
    """The maximum age makes a quiet table advance every four seconds."""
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


@pytest.mark.own_topology
def test_a_current_table_has_the_changes_of_every_shard(cluster, make_world):
    """It also advances while its collection and one of the shards are quiet."""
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


def test_a_dead_letter_keeps_a_table_from_being_current(make_world):
    """The table lacks that change, and nothing among the collection's events says so."""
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


def test_without_the_permissions_freshness_is_unknown_and_all_else_works(
    make_world, start_own_nats
):
    """Users who were set up for an earlier version lack them."""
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
def test_a_claim_holds_for_a_complete_table_that_has_reached_it(position, complete, expected_s):
    """In the same stream, and however long the backlog is."""
    claims = Claims()
    for second in range(1, 501):
        claims.add(Claim(1, 10 * second, datetime.fromtimestamp(second, UTC)))
    until = claims.advance(Progress(position, complete=complete)).source_until
    assert (until and until.timestamp()) == expected_s


def test_a_claim_outlasts_a_reload():
    """After each `$out`, the first batch that reaches a claim makes the table incomplete."""
    claims, before = Claims(), datetime.fromtimestamp(1, UTC)
    claims.add(Claim(1, 10, before))
    claims.advance(Progress("11@1", complete=False))
    assert claims.advance(Progress("15@1", complete=True)).source_until == before
