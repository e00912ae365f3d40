"""`mnc tail` and `mnc dead-letters` find messages in a stream, and the latter removes them."""

import json
import subprocess
from collections.abc import Callable
from datetime import datetime

import nats
import pytest
from tests.support.asyncio_loop import run_asyncio
from tests.support.forked import run_mnc
from tests.support.jetstream import ask_jetstream, publish_message

from mnc.encode.dead_letter import dead_letter
from mnc.encode.event import Encoder
from mnc.encode.headers import decode_headers
from mnc.encode.subject import dead_letter_subject
from mnc.errors import PayloadTooLargeError

_OTHERS = ((43, "users", False), (43, "users", True))
_EVENTS = ((42, "users", False), ("42", "users", False), (42, "movies", False), (42, "users", True))
"""The `_id`, the collection, and whether the event is a dead letter, in the stream's order."""

_TIME = datetime(2024, 3, 1)  # noqa: DTZ001 - as bson decodes it

Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def run(nats_server, stream_name, tmp_path):
    """Run commands on a stream with `_EVENTS` and `_OTHERS`."""
    url, stream = nats_server.url, stream_name
    subjects = [f"{stream}.*.*.*", f"{stream}_deadletter.*"]
    ask_jetstream(url, f"STREAM.CREATE.{stream}", {"name": stream, "subjects": subjects})

    async def publish():
        client = await nats.connect(url)
        for document_id, collection, is_dead in (
            *_EVENTS,
            (43, "users", False),
            (43, "users", True),
        ):
            change = {
                "_id": {"_data": "8265E1CA480000000B"},
                "operationType": "delete",
                "documentKey": {"_id": document_id},
            }
            event = Encoder(stream=stream).encode(change | {"wallTime": _TIME}, collection)
            if is_dead:
                event = dead_letter(
                    event,
                    PayloadTooLargeError("too large"),
                    subject=dead_letter_subject(stream, collection),
                )
            await client.jetstream().publish(
                event.subject, event.payload, headers=decode_headers(event.headers)
            )
        await client.close()

    run_asyncio(publish())
    config = tmp_path / "mnc.toml"
    config.write_text('mongo_uri = "mongodb://127.0.0.1/shop"')
    environ = {"NATS_SERVER_URL": url, "NATS_STREAM_NAME": stream, "MNC_CONFIG": str(config)}
    yield lambda *command: run_mnc(*command, env=environ)
    ask_jetstream(url, f"STREAM.DELETE.{stream}")


def test_tail_with_an_id_shows_the_events_and_dead_letters_of_matching_documents(run):
    """`--id 42` matches both the number and the string, in every collection."""
    done = run("tail", "--from", "start", "--until-now", "--id", "42", "--json")
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert [(it["id"], it["collection"], "dead_letter" in it) for it in found] == [*_EVENTS]
    assert done.returncode == 0


def test_tail_reports_that_a_collection_name_or_an_id_matches_no_events(run, tmp_path):
    """Otherwise, somebody would wait for events that never come."""
    quiet = ("--from", "start", "--until-now")
    assert "has no events of oders yet" in run("tail", *quiet, "--collection", "oders").stderr
    assert run("tail", *quiet, "--id", "44").stderr == "mnc: there are no such events\n"
    with (tmp_path / "mnc.toml").open("a") as config:
        config.write('\nmongo_watch_collections = ["orders"]\n')
    error = run("tail", *quiet, "--collection", "oders").stderr
    assert "'oders' is not a watched collection; did you mean 'orders'?" in error
    assert not run("tail", *quiet, "--collection", "movies").stderr


def test_dead_letters_are_listed_and_removed(run):
    """The list shows each document id and cause. `discard` refuses to remove ordinary events."""
    listed = run("dead-letters", "--collection", "shop.users", "--json").stdout
    found = [json.loads(line) for line in listed.splitlines()]
    assert [(it["seq"], it["id"], it["cause"]) for it in found] == [
        (4, 42, "payload_too_large"),
        (6, 43, "payload_too_large"),
    ]
    refused = run("dead-letters", "discard", "4", "5")
    assert refused.returncode == 1
    assert "message 5" in refused.stderr
    assert json.loads(run("dead-letters", "discard", "4", "--json").stdout) == {"removed": 1}
    assert run("dead-letters", "discard", "--all").stdout == "removed 1 dead letter\n"


@pytest.fixture
def add_dead_letter(run, nats_server, stream_name):
    """Store a dead letter of a database's collection, under the key that the collection had."""

    def add(database, key, document_id):
        change = {
            "_id": {"_data": "8265E1CA480000000B"},
            "operationType": "delete",
            "ns": {"db": database, "coll": key.rpartition(".")[2]},
            "documentKey": {"_id": document_id},
        }
        event = Encoder(stream=stream_name).encode(change | {"wallTime": _TIME}, key)
        subject = dead_letter_subject(stream_name, key)
        event = dead_letter(event, PayloadTooLargeError("too large"), subject=subject)
        publish_message(nats_server.url, subject, event.payload, decode_headers(event.headers))

    return add


@pytest.fixture
def three_defaults(add_dead_letter):
    """Add dead letters from when MONGO_URI named shop, then crm, and then shop again."""
    add_dead_letter("shop", "users", 1)
    add_dead_letter("crm", "crm.users", 2)
    add_dead_letter("crm", "users", 3)
    add_dead_letter("shop", "shop.users", 4)
    add_dead_letter("shop", "users", 5)
    add_dead_letter("shop", "movies", 6)


def _listed(run, *options):
    lines = run("dead-letters", "--json", *options).stdout.splitlines()
    return [(it["collection"], it["id"]) for it in map(json.loads, lines)]


@pytest.mark.usefixtures("three_defaults")
@pytest.mark.parametrize(
    ("collection", "ids"), [("users", [42, 43, 1, 4, 5]), ("crm.users", [2, 3])]
)
def test_a_collections_dead_letters_are_found_after_the_default_database_has_changed(
    run, collection, ids
):
    """`mnc dead-letters` and `mnc tail` find a collection's dead letters under both of its names.

    Subjects call the collection `users` while `shop` is the default database (the one in
    MONGO_URI), and `shop.users` otherwise. A dead letter that records no database is attributed to
    the current default.
    """
    assert _listed(run, "--collection", collection) == [(collection, it) for it in ids]

    def tailed(*options):
        done = run("tail", "--from", "start", "--until-now", "--json", *options)
        return [it["id"] for it in map(json.loads, done.stdout.splitlines()) if "dead_letter" in it]

    assert tailed("--collection", collection) == ids
    for document_id in (3, 4):
        found = tailed("--collection", collection, "--id", str(document_id))
        assert found == [it for it in ids if it == document_id]


@pytest.mark.usefixtures("three_defaults")
def test_discarding_the_dead_letters_of_one_collection_keeps_those_of_other_collections(run):
    """`mnc dead-letters discard` selects dead letters by their database, not just their subject.

    Subjects omit the default database, which has changed from `shop` to `crm` and back. So dead
    letters of `shop.users` and `crm.users` share a subject, and purging that subject would remove
    both.
    """
    done = run("dead-letters", "--collection", "users", "discard", "--all")
    assert done.stdout == "removed 5 dead letters\n"
    assert _listed(run) == [("crm.users", 2), ("crm.users", 3), ("movies", 6)]


@pytest.mark.usefixtures("three_defaults")
def test_discard_by_sequence_number_rejects_dead_letters_outside_the_given_collection(run):
    """`mnc dead-letters --collection users discard 7 8` needs both to be dead letters of `users`.

    If one belongs to another collection, the command fails and removes neither.
    """
    listed = map(json.loads, run("dead-letters", "--json").stdout.splitlines())
    seq_of = {it["id"]: str(it["seq"]) for it in listed}
    for foreign in (2, 3, 6):
        done = run("dead-letters", "--collection", "users", "discard", seq_of[1], seq_of[foreign])
        assert done.returncode == 1
        assert f"message {seq_of[foreign]} is a dead letter of another collection" in done.stderr
    done = run("dead-letters", "--collection", "users", "discard", seq_of[1], seq_of[42])
    assert done.stdout == "removed 2 dead letters\n"
    assert run("dead-letters", "discard", seq_of[2], "--collection", "crm.users").returncode == 0
    assert [document_id for _, document_id in _listed(run)] == [43, 3, 4, 5, 6]


@pytest.mark.usefixtures("three_defaults")
def test_discard_rejects_an_ambiguous_collection_name(run, tmp_path):
    """`mnc dead-letters discard` must not guess which database `--collection users` refers to.

    Both `crm.users` and `shop.users` have dead letters, and there is neither a MONGO_URI nor a
    marker from which to learn the default database. The error lists both names.
    """
    (tmp_path / "mnc.toml").write_text("")
    done = run("dead-letters", "--collection", "users", "discard", "--all")
    assert done.returncode == 1
    assert "crm.users, shop.users" in done.stderr
    done = run("dead-letters", "--collection", "crm.users", "discard", "--all")
    assert done.stdout == "removed 2 dead letters\n"
    assert [document_id for _, document_id in _listed(run)] == [42, 43, 1, 4, 5, 6]
