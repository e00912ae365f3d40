"""Today's programs continue exactly where each release stopped.

The fixtures of development builds have the older forms that still need a reader:

| Fixture | Has |
| --- | --- |
| `before-records` | checkpoints without `record`, markers without `store`, no bucket metadata |
| `outdated-records` | an outdated `record`, custom subjects without `Mnc-Id`, a `json` table |
| `paused-by` | a marker with `pausedBy`, and a progress table with few columns |
| `unlisted-payloads` | a large payload that can't be fetched by its listed name |
| `outdated-check` | a progress row that an older sink wrote after a newer one |
| `converting-views` | the views of 0.7.0, which convert the documents, with their statistics |
| `typed-rows` | views of typed rows, with their triggers |
| `typed-versions` | typed rows with their table of versions |
| `remembered-workers` | the record of a stream's workers; see `test_workers.py` |
| `worker-backlogs` | that record with MongoDB's address and the workers' progress |
| `reported-rename` | the record of losses, with a rename onto a new name |
| `tenant-moves` | a change of tenant as three messages, and what `mnc wait` and a glob store |

The markers of 0.1.0 to 0.4.0 have no `partitionHistory`.
"""

from functools import partial

import pytest
from packaging.version import Version
from tests.faults.test_kv_bucket import read_bucket
from tests.stored.fixture import FIXTURES, read_description, read_oplog, restore
from tests.stored.installation import COLLECTIONS, DATABASE, STREAM, TIMEOUT_S, Installation
from tests.support.jetstream import read_messages
from tests.support.released import LAST_RELEASE
from tests.support.sinks import SINK, postgres
from tests.support.soak import variants
from tests.support.waiting import wait_until

__all__ = ["postgres"]

pytestmark = pytest.mark.slow

_NAMES = sorted(it.name for it in FIXTURES.iterdir())

_RELEASES = sorted((name for name in _NAMES if name[0].isdigit()), key=Version)

_FOR_EACH_CHANGE = (_RELEASES[0], _RELEASES[-1], "reported-rename", "typed-versions")
"""The first and the last release, and the newest forms. The other fixtures run nightly."""

_OPERATIONS = {"i": "insert", "u": "update", "d": "delete"}
_EXPECTED = {"consumer_stopped", "consumer_cut_off", "collection_missing"}
"""The workers don't run, and the glob matches no collection."""

_REFILLED = {"before-records", "outdated-records"}
"""Snapshots refill their buckets: large payloads may have expired, or the generation is unknown."""

_LAST = ("insert", 99)
"""The change that the test makes in each collection, after all those of the fixture."""


def test_the_last_release_has_a_fixture():
    """A release gets its fixture when it becomes `LAST_RELEASE`, while it is easy to run."""
    assert LAST_RELEASE in read_description(FIXTURES / _RELEASES[-1])["command"].split()


@pytest.mark.parametrize(
    "name", [it if it in _FOR_EACH_CHANGE else variants(it)[0] for it in _NAMES]
)
def test_an_installation_continues_from_what_an_earlier_version_stored(name, tmp_path, postgres):
    """No change is lost or published twice, and all unfinished work is completed."""
    fixture = FIXTURES / name
    description = read_description(fixture)
    restore(fixture, tmp_path)
    with Installation(tmp_path, description["settings"]) as installation:
        installation.start_servers()
        installation.jetstream(f"STREAM.PURGE.{STREAM}", {"filter": f"{STREAM}_position.reviews"})
        stored = _stored_events(installation)
        group = _group_of(installation)
        installation.start_instances(3)
        installation.wait_for_lanes()
        for collection in COLLECTIONS:
            installation.db[collection].insert_one({"_id": _LAST[1]})
        changes = _committed_changes(fixture)
        is_refilled = name in _REFILLED

        _check_pause(installation, changes["orders"])
        _check_events(installation, changes, is_refilled=is_refilled)
        assert _stored_events(installation)[: len(stored)] == stored
        _check_bucket(installation)
        _check_followers(installation, changes, description["offset"])
        if "workers" not in description["without"]:
            _check_workers(installation, changes)
        if (fixture / "postgres.sql").exists():
            _check_sink(installation, fixture, postgres, is_refilled=is_refilled)
        _check_instances(installation, group, has_rename=_has_rename(fixture))


def _committed_changes(fixture):
    """Return the operations and ids that MongoDB has committed, by collection."""
    changes = {name: [] for name in COLLECTIONS}
    for entry in read_oplog(fixture):
        if operation := _OPERATIONS.get(entry["op"]):
            key = entry.get("o2", entry["o"])["_id"]
            changes[entry["ns"].removeprefix(f"{DATABASE}.")].append((operation, key))
    return {name: [*earlier, _LAST] for name, earlier in changes.items()}


def _has_rename(fixture):
    return any("renameCollection" in entry["o"] for entry in read_oplog(fixture))


def _stored_events(installation):
    messages = read_messages(installation.nats.url, STREAM)
    return [it for it in messages if it.subject.startswith(f"{STREAM}.")]


def _group_of(installation):
    checkpoints = installation.db[installation.settings["MONGO_RESUME_TOKENS_COLLECTION"]]
    return checkpoints.find_one({"_id.cluster": {"$exists": True}})


def _check_pause(installation, orders):
    installation.wait_for_event("reviews", *_LAST)
    assert installation.events("orders") == orders[: orders.index(("insert", 6))]
    installation.mnc("resume", "orders", "--no-wait")


def _check_events(installation, changes, *, is_refilled):
    """Check that the stream has each change once, and the snapshot each document once."""
    # The snapshot began before the inserts of 50 and 99, so it may or may not read them.
    movies = [("read", key) for _, key in changes["movies"] if key < 50]
    installation.wait_for_event("movies", *movies[-1])
    for collection in COLLECTIONS:
        installation.wait_for_event(collection, *_LAST)
        events = installation.events(collection)
        assert [it for it in events if it[0] != "read"] == changes[collection]
        reads = [it for it in events if it[0] == "read" and it[1] < 50]
        expected = movies if collection == "movies" else []
        assert (reads[: len(expected)] if is_refilled else reads) == expected, collection


def _documents(installation):
    return {str(it["_id"]): it for it in installation.db.users.find()}


def _check_bucket(installation):
    wait_until(
        lambda: read_bucket(installation.nats.url, "users") == _documents(installation),
        timeout_s=TIMEOUT_S,
        what="the bucket to equal its collection",
    )


def _consumed(installation, kind, collection, expected, *arguments):
    result = installation.consume(kind, collection, len(expected), *arguments)
    return [*map(tuple, result["changes"])]


def _check_followers(installation, changes, offset):
    """Check that a new follower reads all events, and one with an offset only the later ones."""
    for collection in ("users", "orders"):
        expected = changes[collection]
        assert _consumed(installation, "follow", collection, expected) == expected
    if offset is not None:
        unread = changes["users"][3:]
        assert _consumed(installation, "follow", "users", unread, offset) == unread


def _check_workers(installation, changes):
    """Check that each worker handles its backlog, `billing` across the change of its partitions."""
    backlog = changes["users"][3:]
    assert _consumed(installation, "work", "users", backlog, "mailer") == backlog
    installation.mnc("workers", "repartition", "billing", "--yes")
    backlog = changes["orders"][2:]
    assert _consumed(installation, "work", "orders", backlog, "billing") == backlog


def _check_sink(installation, fixture, postgres, *, is_refilled):
    """Check that the sink applies the missing changes, and doesn't write the other rows again."""
    database = f"stored_{fixture.name.replace('.', '_').replace('-', '_')}"
    postgres.query(f"create database {database}", as_tenant=True)
    postgres.query((fixture / "postgres.sql").read_text(), database, as_tenant=True)
    expected = _documents(installation)
    if not is_refilled:  # the sink would correct this row if it began again
        postgres.query("""update users set document = '{"kept": true}' where id = '3'""", database)
        expected["3"] = {"kept": True}
    command = [*SINK, "users", "--view-schema=analytics"]
    query = partial(postgres.query, database=database, as_tenant=True)
    has_views = bool(query("table analytics.users__tags"))
    if has_views:  # an analyst's view prevents the sink from dropping anything
        query("create view mine as select _id, _seq from analytics.users")
    sink = installation.start_sink(
        command if has_views else command[:-1], postgres.tenant_url(database)
    )
    wait_until(
        lambda: dict(postgres.query("select id, document from users", database)) == expected,
        timeout_s=TIMEOUT_S,
        what="the table to equal its collection",
    )
    if has_views:
        _check_views(query)
    assert "ERROR" not in sink.said


def _check_views(query):
    """Check that the views get typed rows and new columns, and have every change."""
    wait_until(
        lambda: query(
            "select 1 from pg_views where viewname = 'users' and definition ~ 'name.*mnc_typed_'"
        ),
        timeout_s=TIMEOUT_S,
        what="the new column",
    )
    assert sorted(query("select _seq from mine")) == sorted(query("select seq from users"))
    assert query("select name from analytics.users where _id = 1") == [("Ada",)]
    assert query("select _row_id, value from analytics.users__tags order by 1") == [
        ("1/0", "a"),
        ("1/1", "b"),
    ]


def _check_instances(installation, group, *, has_rename):
    """Check that the instances are the members that they were, and report no new problem."""
    statuses = [it.get("/status").json() for it in installation.instances]
    assert {it["cluster"]["group"] for it in statuses} == {group["group"]}
    assert {it["cluster"]["node"] for it in statuses} == set(group["voters"])
    expected = {*_EXPECTED}
    if has_rename:
        assert "was renamed from shop.archive_1" in str(statuses)
        expected.add("changes_uncertain")
    for instance, status in zip(installation.instances, statuses, strict=True):
        assert status["ready"]
        assert instance.log("lane.failed") == []
        assert {it["code"] for it in status["troubles"]} <= expected
