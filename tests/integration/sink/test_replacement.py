"""A replaced collection reaches its table, whichever sink finishes the work."""

from uuid import uuid4

import pytest
from tests.support.released import RELEASES, released_version

_EDITIONS = "select document ->> 'edition', count(*) from users group by 1"


def _start(make_world):
    """Return a world that takes no further snapshot by itself, and its sink."""
    world = make_world(MONGO_SNAPSHOT="initial", NATS_STREAM_MAX_AGE="1h")
    world.users.insert_many({"sku": number, "edition": 0} for number in range(20))
    world.deployment.start_ready()
    sink = world.sink("users")
    sink.wait_for("the table is complete")
    return world, sink


def _replace(world, edition, target="users"):
    world.users.aggregate([{"$unset": "_id"}, {"$set": {"edition": edition}}, {"$out": target}])
    if target != "users":
        world.deployment.db[target].rename("users", dropTarget=True)
    world.users.update_one({"sku": 0}, {"$set": {"changed": edition}})


@pytest.mark.parametrize("user", ["owner", "guest"])
def test_readers_keep_the_old_rows_through_a_restart(make_world, user):
    """The guest may only read and write the two tables."""
    (world, sink), env = _start(make_world), {}
    world.query("create unique index on users ((document ->> 'sku'))")
    if user == "guest":
        role = f"guest_{uuid4().hex[:8]}"
        env["POSTGRES_URL"] = world.url_of(role)
        world.query(f"grant select, insert, update, delete on users, users_progress to {role}")
        sink.kill()
        sink = world.sink("users", **env)
    _replace(world, 1, "users" if user == "owner" else "next")
    sink.wait_for("the collection was replaced")
    code, lines = world.verify()
    assert (code, lines) == (1, ["the table is incomplete; run `mnc snapshot users`"])
    sink.kill()
    world.users.update_one({"sku": 1}, {"$set": {"changed": True}})
    sink = world.sink("users", **env)
    sink.wait_for("0 pending")
    assert world.query(_EDITIONS) == [("0", 20)]
    world.snapshot()
    assert world.verify("--every-row")[0] == 0
    assert world.query(_EDITIONS) == [("1", 20)]
    assert "WARNING" not in sink.said


def test_each_release_finishes_a_replacement_after_a_rollback(make_world):
    """The next upgrade discards what was staged."""
    world, sink = _start(make_world)
    for edition, commit in enumerate(dict.fromkeys(["1aaff7ff", *RELEASES]), 1):
        _replace(world, edition)
        world.wait_for_rows("select count(*) from mnc_staged_users where id <> ''", [(1,)])
        sink.kill()
        sink = world.sink("users", **released_version(commit))
        staged = f"select count(*) from users where document ->> 'changed' = '{edition}'"
        world.wait_for_rows(staged, [(1,)])
        world.snapshot()
        world.wait_until_complete(True)
        world.wait_until_equal()
        sink.kill()
        sink = world.sink("users")
        sink.wait_for("from after message")
        assert world.query("table mnc_staged_users") == []
