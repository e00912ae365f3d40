"""Events are shown safely, through outages, and without blocking the event loop."""

import json
import os

import pytest
import trio
from bson import ObjectId, Timestamp

from mnc.cli.async_output import Output
from mnc.cli.event_format import format_lag, json_line, plain_line
from mnc.config import load_settings
from mnc.encode.document_id import ids_written_as
from mnc.encode.event import Encoder
from mnc.encode.subject import StreamSubjects
from mnc.errors import SinkError, SinkUnavailableError, StreamMissingError
from mnc.model import StreamSeq
from mnc.nats.stream_api import StreamMessage
from mnc.tail.filters import DocumentMessages
from mnc.tail.follow import next_events
from mnc.tail.parsing import read_event

READ_SUBJECT = StreamSubjects("cs").read

STORED_AT_S = 1_700_000_000.0123


def message(subject, payload=b"", **headers):
    return StreamMessage(
        subject=subject,
        stream_seq=StreamSeq(7),
        stored_at_s=STORED_AT_S,
        headers={name.replace("_", "-"): value for name, value in headers.items()},
        payload=payload,
    )


def payload(**fields):
    return json.dumps(fields).encode()


def written(date):
    """Make the payload of an event that MongoDB wrote at a time."""
    return payload(wallTime={"$date": date})


def shown(subject, *args, **headers):
    """Return the cells of a plain line, without the time."""
    return plain_line(read_event(message(subject, *args, **headers), READ_SUBJECT)).split("\t")[1:]


def test_a_dead_letter_is_shown_as_its_event():
    """Its cause follows the id. If another publisher has left out a header, there are dashes."""
    headers = {"Mnc_Dead_Letter": "sink_refused", "Mnc_Subject": "cs.users.insert.s:a%20b"}
    cells = ["users", "insert", "s:a b (dead letter: sink_refused)", "-"]
    assert shown("cs_deadletter.users", b"{}", **headers) == cells
    line = json_line(read_event(message("cs_deadletter.users", b"{}", **headers), READ_SUBJECT))
    assert json.loads(line)["dead_letter"] == "sink_refused"
    assert shown("cs_deadletter.users") == ["users", "-", "-", "-"]


def test_the_headers_of_a_document_tell_what_happened():
    """Its own fields may have any names."""
    headers = {"ce-type": "mongodb.update", "ce-time": "2023-11-14T22:13:20.002Z"}
    document = payload(operationType="surgery")
    assert shown("cs.users.update.1", document, **headers) == ["users", "update", "1", "10"]


@pytest.mark.parametrize(
    ("content", "lag_ms"),
    [
        (written("2023-11-14T22:13:20.002Z"), "10"),
        # Relaxed Extended JSON leaves trailing zeros out.
        (written("2023-11-14T22:13:20Z"), "12"),
        (written("2023-11-14T22:13:20.01Z"), "2"),
        (written({"$numberLong": "1700000000002"}), "10"),
        # MongoDB before 6.0 has no wall time.
        (payload(clusterTime={"$timestamp": {"t": 1_699_999_998, "i": 3}}), "2012"),
        # Other publishers may write anything.
        (b"", "-"),
        (b"\xff", "-"),
        (b"[1]", "-"),
        (written("soon"), "-"),
        (written({"$numberLong": "soon"}), "-"),
        (payload(wallTime=3), "-"),
    ],
)
def test_lag_counts_from_the_write_in_mongodb(content, lag_ms):
    """It is known to the millisecond if the event has its wall time."""
    assert shown("cs.users.insert.1", content) == ["users", "insert", "1", lag_ms]


@pytest.mark.parametrize(
    ("token", "text"),
    [("John%20Smith", "John Smith"), ("%FF", "%FF"), ("%zz", "%zz"), ("h:1", "h:1")],
)
def test_names_are_decoded(token, text):
    """What can't be decoded comes from other publishers, and is shown unchanged."""
    assert shown(f"cs.{token}.insert.{token}")[:3] == [text, "insert", text]


@pytest.mark.parametrize("part", ["a%1B[2Jb", "a%0Ab", "a%E2%80%AEb", "a\x1bb"])
def test_control_characters_are_escaped(part):
    """A line remains one line."""
    assert "".join(shown(f"cs.{part}.{part}.{part}")).isprintable()


def test_a_json_line_has_the_whole_event():
    """The `_id` is in Extended JSON."""
    key = ObjectId("65f0000000000000000000aa")
    change = {
        "_id": {"_data": "8265"},
        "clusterTime": Timestamp(1_699_999_998, 3),
        "operationType": "insert",
        "ns": {"db": "shop", "coll": "users"},
        "documentKey": {"_id": key},
        "fullDocument": {"_id": key, "name": "Zoë", "big": 2**53 + 1, "share": 0.1},
    }
    encoded = Encoder(stream="cs").encode(change, "users")
    line = json_line(read_event(message(encoded.subject, encoded.payload), READ_SUBJECT))
    assert "\n" not in line
    found = json.loads(line)
    assert found["payload"] == json.loads(encoded.payload)
    assert found["id"] == {"$oid": str(key)}
    assert found["seq"] == 7
    assert found["subject"] == encoded.subject
    assert (found["collection"], found["operation"]) == ("users", "insert")


def test_the_operation_comes_from_the_payload():
    """NATS_SUBJECT may leave it out of the subject."""
    event = b'{"operationType": "delete"}'
    assert shown("cs.users.any.all", event) == ["users", "delete", "all", "-"]


@pytest.mark.parametrize(
    ("lag_s", "text"),
    [(None, "-"), (0.0042, "4 ms"), (9.99, "9,990 ms"), (75.2, "75 s"), (-0.003, "-3 ms")],
)
def test_a_lag_has_a_suitable_unit(lag_s, text):
    """A lag is shown in the unit that a reader takes in at once."""
    assert format_lag(lag_s) == text


_EVENT = message("cs.users.insert.1")
_DOWN = [SinkUnavailableError("down")]


class _Source:
    """Raises errors and returns events, one at each call."""

    def __init__(self, *answers):
        self._answers = iter(answers)

    async def next_batch(self):
        await trio.lowlevel.checkpoint()
        answer = next(self._answers)
        if isinstance(answer, SinkError):
            raise answer
        return [answer]


async def _notices(*answers, **options):
    """Follow a stream with these answers, and return what the user is told."""
    notices, source = [], _Source(*answers)

    async def notice(sentence):
        await trio.lowlevel.checkpoint()
        notices.append(sentence)

    for _ in range(answers.count(_EVENT)):
        await next_events(source, READ_SUBJECT, notice, **options)
    return notices


async def test_a_short_outage_is_not_reported(autojump_clock):
    """A broker that is back within two seconds is not worth a word."""
    assert await _notices(*_DOWN * 10, _EVENT) == []


async def test_a_long_outage_is_reported_once_for_each_reason(autojump_clock):
    """A user who waits learns why, and not ten times a second."""
    missing = [StreamMissingError("no stream")]
    notices = await _notices(*_DOWN * 60, *missing * 60, _EVENT, *_DOWN * 60, _EVENT)
    assert notices == [
        "waiting: down",
        "waiting until the stream exists (no stream)",
        "waiting: down",
    ]


async def test_a_reason_that_is_found_later_is_reported_too(autojump_clock):
    """A connection fails long before it is known why."""
    known_at = autojump_clock.current_time() + 3

    def last_error():
        return "no greeting" if autojump_clock.current_time() > known_at else None

    notices = await _notices(*_DOWN * 60, _EVENT, last_error=last_error)
    assert notices == ["waiting: down", "waiting: down: no greeting"]


_ENVIRON = {"MONGO_URI": "mongodb://127.0.0.1/test", "MONGO_WATCH_COLLECTIONS": "users"}


_CHANGED = b"""{"operationType": "update", "documentKey": {"_id": {"$oid": "%s"}}}""" % (b"0a" * 12)


def _of(written, **settings):
    subjects = load_settings({**_ENVIRON, **settings}).subjects_of("cs")
    return DocumentMessages(ids_written_as(written), subjects)


def test_the_server_sends_little_else():
    """It selects by the id in the subject; only dead letters don't have one."""
    filters = _of("42").filters("users")
    with_bucket = "cs.users.*.s=3A42"  # the collection may have had one
    assert filters == ["cs.users.*.42", "cs.users.*.s:42", with_bucket, "cs_deadletter.users"]


def test_a_dead_letter_belongs_to_its_document():
    """The subject that the event would have had names the document."""
    lost = {"Mnc_Subject": "cs.users.update.42"}
    assert _of("42").has(message("cs_deadletter.users", **lost))
    assert not _of("43").has(message("cs_deadletter.users", **lost))


@pytest.mark.parametrize(
    "found",
    [
        message("cs.users.update.all", _CHANGED),
        message("cs.users.delete.all", ce_subject="0a" * 12),
    ],
)
def test_subjects_may_have_no_id(found):
    """With NATS_SUBJECT, the id is only in the payload or in a header."""
    subject = "{stream}.{collection}.{operation}.all"
    assert _of("0a" * 12, NATS_SUBJECT=subject).has(found)
    assert not _of("0b" * 12, NATS_SUBJECT=subject).has(found)


@pytest.fixture
def pipe():
    """Open a pipe; its ends are closed if a test has not done it."""
    reader, writer = os.pipe()
    yield reader, writer
    for end in (reader, writer):
        try:
            os.close(end)
        except OSError:
            continue


async def test_text_arrives_in_the_encoding_of_the_output(pipe):
    """Characters that it lacks become question marks."""
    reader, writer = pipe
    await Output(writer, encoding="ascii").write("Zoë\n")
    assert os.read(reader, 100) == b"Zo?\n"


async def test_large_text_arrives_completely(pipe):
    """A text that the pipe takes in pieces arrives in order and complete."""
    reader, writer = pipe
    text = "".join(f"{number}\n" for number in range(50_000))
    received = b""
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Output(writer).write, text)
            while len(received) < len(text):
                received += await trio.to_thread.run_sync(os.read, reader, 65536)
    assert received.decode() == text
