"""`mnc migrate` takes over where an earlier connector stopped, without gaps or duplicates."""

import json
import re
import shlex
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import pytest
from bson import json_util
from tests.support.deployment import TOKENS
from tests.support.earlier_connector import EarlierConnector, of_collections, of_one_collection
from tests.support.forked import run_mnc
from tests.support.jetstream import ask_jetstream, read_messages
from tests.support.manual import section
from tests.support.oracle import compare, event_of
from tests.support.servers import failing
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.one_stream, pytest.mark.one_partition]  # as the earlier connector had

_COLLECTIONS = ("users", "movies", "quiet")
_HISTORY_LOST = 286


@dataclass(frozen=True, slots=True, kw_only=True)
class Migrated:
    code: int
    decisions: dict[str, Sequence[str]]
    """Each collection's output line: the action, the finding and the remedy."""
    stderr: str


def migrate(deployment, *args):
    done = run_mnc("migrate", *args, env=deployment.settings)
    assert "Traceback" not in done.stderr, done.stderr
    lines = [line.split("\t") for line in done.stdout.splitlines()]
    return Migrated(
        code=done.returncode,
        decisions={name: (verb, *rest) for verb, name, *rest in lines},
        stderr=done.stderr,
    )


def verbs(migrated):
    return [verb for verb, *_ in migrated.decisions.values()]


def state(deployment):
    """Return all that a migration may change."""
    info = ask_jetstream(deployment.nats_url, f"STREAM.INFO.{deployment.stream}")
    return list(deployment.db[TOKENS].find()), info["config"], info["state"]


def events(deployment, stream):
    payloads = [
        json.loads(message.payload)
        for message in read_messages(deployment.nats_url, stream)
        if "_position." not in message.subject
    ]
    return [event_of(change) for change in payloads]


def write(deployment, *collections):
    for name in collections:
        deployment.db[name].insert_one({})


@pytest.fixture
def deployment(deploy):
    return deploy(collections=_COLLECTIONS)


@pytest.fixture
def earlier(deployment):
    """Make an earlier connector that watches the database, into the stream that mnc takes over."""
    return EarlierConnector(
        deployment.db,
        collections=_COLLECTIONS,
        tokens=deployment.db[TOKENS],
        nats_url=deployment.nats_url,
        subject=of_collections(deployment.stream),
    )


def test_migration_from_database_level_resume_tokens_has_no_gaps_or_duplicates(deployment, earlier):
    """`mnc migrate` takes over from another connector that watched the whole database.

    That connector published its last event without saving the event's resume token, so resuming
    from the saved token would publish the event twice.
    """
    write(deployment, "users", "movies", "users", "users")
    earlier.publish(4, unsaved=1)
    write(deployment, "movies", "quiet", "users", "quiet")
    migrated = migrate(deployment, "--apply")
    assert (migrated.code, verbs(migrated)) == (0, ["take over"] * 3), migrated
    assert "MONGO_WATCH_OPERATIONS=insert,update,replace " in migrated.stderr
    write(deployment, "quiet", "movies")
    deployment.start_ready()
    deployment.finish(10)


def test_migration_from_collection_level_resume_tokens_has_no_gaps_or_duplicates(deploy):
    """`mnc migrate` takes over from other connectors that each watched one collection.

    Each collection resumes where its old connector stopped. Together, the old streams and mnc's new
    stream contain every change exactly once.
    """
    deployment = deploy(collections=_COLLECTIONS[:2], make_stream=False)
    tokens = deployment.client[f"{deployment.database}_tokens"]
    streams = {name: f"{deployment.stream}-{name.upper()}" for name in deployment.collections}
    for name, stream in streams.items():
        tokens.create_collection(name, capped=True, size=4096)
        make = {"name": stream, "subjects": [f"{stream}.*"]}
        ask_jetstream(deployment.nats_url, f"STREAM.CREATE.{stream}", make)
        earlier = EarlierConnector(
            deployment.db[name],
            collections=[name],
            tokens=tokens[name],
            nats_url=deployment.nats_url,
            subject=of_one_collection(stream),
        )
        write(deployment, name, name, name)
        earlier.publish(3, unsaved=1)
    write(deployment, "users", "movies", "users")
    places = ("--tokens", f"{tokens.name}.*", "--published-to", f"{deployment.stream}-*")
    applied = migrate(deployment, "--apply", *places)
    assert applied.code == 0
    assert "MONGO_FULL_DOCUMENT_BEFORE_CHANGE=whenAvailable" in applied.stderr
    write(deployment, "movies")
    migrated = partial(events, deployment, deployment.stream)
    connector = deployment.start_ready()
    wait_until(lambda: len(migrated()) == 4, what="all events")
    assert connector.terminate() == 0
    stored = [event for stream in streams.values() for event in events(deployment, stream)]
    report = compare(deployment.oracle.committed(), [*stored, *migrated()])
    assert (report.is_exact, report.expected) == (True, 10), report


def test_migrate_apply_does_what_the_dry_run_showed_and_is_idempotent(deployment, earlier):
    """`mnc migrate` chooses the same positions with and without `--apply`; a rerun keeps them.

    In this scenario, the connector being replaced saved resume tokens for two changes that it never
    published. So mnc has to resume from the last published events instead.
    """
    write(deployment, "users", "movies", "movies", "users")
    earlier.publish(2, unpublished=2)
    before = state(deployment)
    said = migrate(deployment)
    assert state(deployment) == before
    expected_words = ["last event", "last event", "newest token"]
    for name, expected in zip(_COLLECTIONS, expected_words, strict=True):
        verb, found, *_ = said.decisions[name]
        assert verb == "take over"
        assert expected in found
    applied = migrate(deployment, "--apply")
    assert (applied.code, applied.decisions) == (0, said.decisions)
    after = state(deployment)
    assert after != before
    assert verbs(migrate(deployment, "--apply")) == ["keep"] * 3
    assert state(deployment) == after


def test_migrate_changes_nothing_if_mongodb_cannot_resume_from_the_old_positions(
    deployment, earlier
):
    """The resume tokens of the connector being replaced are outside the oplog window.

    `mnc migrate --apply` reports each affected collection, and exits with 2.
    """
    write(deployment, "users")
    earlier.publish(1)
    before = state(deployment)
    change_streams = {"namespace": f"{deployment.db.name}.$cmd.aggregate", "app": "mnc migrate"}
    with failing(deployment.client, "aggregate", code=_HISTORY_LOST, **change_streams):
        migrated = migrate(deployment, "--apply")
    assert (migrated.code, verbs(migrated)) == (2, ["refuse"] * 3)
    assert "docs/migration.md" in migrated.decisions["quiet"][2]
    assert state(deployment) == before


def _guides_settings(heading):
    text = section("migration.md", heading)
    exports = re.findall("^export (.*)", text, re.MULTILINE)
    in_file = tomllib.loads("".join(re.findall("```toml\n(.*?)```", text, re.DOTALL)))
    variables = dict(shlex.split(it)[0].split("=", 1) for it in exports)
    return variables | {name.upper(): value for name, value in in_file.items()}


@pytest.mark.parametrize(
    ("heading", "images", "is_published"),
    [
        ("From the connector with one stream", None, lambda it: it.get("fullDocument")),
        ("From the connector with a stream per collection", "whenAvailable", lambda _: True),
    ],
    ids=["one stream", "a stream per collection"],
)
def test_the_guides_settings_keep_the_payloads_of_the_earlier_connector(
    deploy, heading, images, is_published
):
    """The expected payloads come from a change stream with that connector's options."""
    deployment = deploy(collections=["orders"], **_guides_settings(heading))
    orders = deployment.db.create_collection(
        "orders", changeStreamPreAndPostImages={"enabled": True}
    )
    assert deployment.start_ready().terminate() == 0
    start = deployment.db.command("ping")["operationTime"]
    kept, deleted = orders.insert_many([{"n": 1}, {"n": 2}]).inserted_ids
    orders.update_many({}, {"$set": {"state": "paid"}})
    orders.delete_one({"_id": deleted})
    orders.replace_one({"_id": kept}, {"n": 3})
    options = {"full_document": "updateLookup", "full_document_before_change": images}
    with orders.watch(start_at_operation_time=start, **options) as stream:
        changes = [next(stream) for _ in range(6)]
    # Compared as BSON values, because mnc, like Go, omits the trailing zeros of milliseconds.
    expected = [json_util.loads(json_util.dumps(it)) for it in changes if is_published(it)]

    def payloads():
        messages = read_messages(deployment.nats_url, deployment.stream)
        found = [json_util.loads(it.payload) for it in messages if "_position." not in it.subject]
        return found if found and found[-1]["operationType"] == "replace" else None

    deployment.start_ready()
    assert wait_until(payloads, what="the last event") == expected
