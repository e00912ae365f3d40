"""Commands don't make nats-server scan other collections' events in a large, old stream."""

import json
from contextlib import contextmanager

import pytest
from tests.support.aged import BLOCK_BYTES, BUSY, EMPTY, QUIET, SPARSE, Markers, aged_stream
from tests.support.jetstream import ask_jetstream, change_stream, publish_message
from tests.support.servers import RELEASE

pytestmark = pytest.mark.nats

_FEW_BLOCKS = 11 * BLOCK_BYTES
"""Five blocks have events, and the server may read a block again. The stream has 27."""

_HALF_BYTES = 100_000_000


def _add_dead_letter(aged, collection):
    headers = {"Mnc-Dead-Letter": "sink_refused"}
    subject = f"{aged.deployment.stream}_deadletter.{collection}"
    publish_message(aged.nats_server.url, subject, b"{}", headers)


def _change(aged, collection, document_id):
    with aged.publishing(1):
        aged.deployment.db[collection].update_one({"_id": document_id}, {"$inc": {"version": 1}})


@contextmanager
def _stream(mongod, folder):
    """Yield a stream with two dead letters, and changes before, amid and after 200 MB of data."""
    with aged_stream(mongod, folder, markers=Markers.KEPT_UP, size_bytes=10**7) as aged:
        _add_dead_letter(aged, BUSY)
        for _ in range(2):
            _change(aged, SPARSE, 1)
            aged.grow(_HALF_BYTES, subjects=20_000)
        _change(aged, SPARSE, 1)
        _change(aged, BUSY, 2)
        _add_dead_letter(aged, BUSY)
        aged.stop()
        yield aged


@pytest.fixture(scope="module")
def aged(mongods, tmp_path_factory):
    with _stream(mongods(RELEASE), tmp_path_factory.mktemp("aged")) as aged:
        yield aged


@pytest.fixture
def own_aged(mongod, tmp_path):
    """Yield a stream that the test may modify."""
    with _stream(mongod, tmp_path) as aged:
        yield aged


def _run(aged, *command):
    """Run a command on cold caches; return its JSON lines and the bytes that nats-server read."""
    with aged.cold_caches() as reads:
        done = aged.deployment.run(*command, "--json")
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()], reads.bytes


def _shown(events):
    return " ".join(
        "dead" if "dead_letter" in it else f"{it['operation']}:{it['id']}" for it in events
    )


_FIRST = "insert:0 insert:1 insert:2"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (f"--collection {QUIET}", _FIRST),
        (f"--collection {EMPTY}", ""),
        (f"--collection {SPARSE}", f"{_FIRST} insert:3 update:1 update:1 update:1"),
        (f"--collection {BUSY}", f"{_FIRST} dead update:2 dead"),
        (f"--collection {SPARSE} --id 1", "insert:1 update:1 update:1 update:1"),
        (f"--collection {BUSY} --id 2", "insert:2 update:2"),
        ("--id 3", "insert:3 insert:3"),
    ],
)
def test_tail_does_not_scan_the_events_of_other_collections(aged, options, expected):
    """Otherwise looking up one document would read the whole stream and block publishing."""
    events, read_bytes = _run(aged, "tail", "--from", "start", "--until-now", *options.split())
    assert _shown(events) == expected
    assert read_bytes < _FEW_BLOCKS


def test_tail_starts_in_the_middle_of_a_large_stream_without_scanning_it(aged):
    """`mnc tail --from SEQUENCE` must make nats-server read only a few blocks from disk.

    If the command created a consumer with a subject filter, the server would first read the rest of
    the stream to count the matching messages.
    """
    middle = aged.state["last_seq"] - 25_000
    events, read_bytes = _run(aged, "tail", "--from", str(middle), "--count", "2")
    assert [it["seq"] for it in events] == [middle, middle + 1]
    assert read_bytes < _FEW_BLOCKS
    options = ("--from", str(middle), "--until-now", "--collection", SPARSE)
    events, read_bytes = _run(aged, "tail", *options)
    assert _shown(events) == "update:1 update:1"
    assert read_bytes < _FEW_BLOCKS


@pytest.mark.parametrize(("collection", "documents"), [(QUIET, 3), (SPARSE, 4), (EMPTY, 0)])
def test_verify_does_not_scan_the_events_of_other_collections(
    aged, tmp_path, collection, documents
):
    (outcome,), read_bytes = _run(aged, "verify", collection, "--state-dir", str(tmp_path))
    assert (outcome["result"], outcome["documents"]) == ("equal", documents)
    assert read_bytes < _FEW_BLOCKS


def test_check_reads_only_a_few_storage_blocks_of_a_large_stream(aged):
    with aged.cold_caches() as reads:
        done = aged.deployment.run("check")
    assert done.returncode == 0, done.stdout
    assert reads.bytes < _FEW_BLOCKS


@pytest.mark.nightly
def test_dead_letters_are_listed_and_discarded_without_scanning_the_stream(own_aged):
    """`mnc dead-letters` must make nats-server read only a few blocks of a large stream.

    A consumer with a subject filter, or a purge by subject, would make the server scan the stream,
    which blocks all publishing meanwhile.
    """
    aged = own_aged
    listed, read_bytes = _run(aged, "dead-letters")
    assert [it["collection"] for it in listed] == [BUSY, BUSY]
    assert read_bytes < _FEW_BLOCKS
    removed, read_bytes = _run(aged, "dead-letters", "discard", "--all")
    assert removed == [{"removed": 2}]
    assert read_bytes < _FEW_BLOCKS

    # The index only locates a subject's first and last message.
    _add_dead_letter(aged, QUIET)
    _add_dead_letter(aged, QUIET)
    aged.grow(10**7, subjects=60_000)
    _add_dead_letter(aged, QUIET)
    listed, _ = _run(aged, "dead-letters")
    assert len(listed) == 3
    listing = ask_jetstream(aged.nats_server.url, f"CONSUMER.LIST.{aged.deployment.stream}")
    assert [it["config"]["filter_subjects"] for it in listing["consumers"]] == [[">"]]


@pytest.mark.nightly
def test_the_oldest_remaining_event_is_found_without_a_scan_after_older_ones_are_removed(
    own_aged, tmp_path
):
    """`mnc tail` and `mnc verify` cause few disk reads after a large stream's start was purged.

    The purge removes the first of three updates of a document. nats-server's index still gives the
    removed update as the first message on that subject, and searching from there would be slow.
    """
    aged, options = own_aged, ("--from", "start", "--until-now", "--collection", SPARSE)
    events, _ = _run(aged, "tail", *options)
    change_stream(aged.nats_server.url, aged.deployment.stream, discard="old")
    first_kept = events[-3]["seq"] + 100  # shortly after the first update
    ask_jetstream(
        aged.nats_server.url, f"STREAM.PURGE.{aged.deployment.stream}", {"seq": first_kept}
    )
    events, read_bytes = _run(aged, "tail", *options)
    assert _shown(events) == "update:1 update:1"
    assert read_bytes < _FEW_BLOCKS
    with aged.cold_caches() as reads:
        done = aged.deployment.run("verify", SPARSE, "--state-dir", str(tmp_path / "verify"))
    assert done.returncode == 3, done.stdout  # the other documents have no events any more
    assert reads.bytes < _FEW_BLOCKS
