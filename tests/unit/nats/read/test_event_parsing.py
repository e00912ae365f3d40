"""Messages of any publisher are parsed into events that are safe to print."""

import json
from datetime import UTC, datetime

import pytest
from bson import ObjectId, Timestamp
from rich.console import Console
from tests.unit.commands.tail.messages import READ_SUBJECT, message, payload

from mnc.commands.cli.event_format import (
    event_table,
    format_lag,
    history_lines,
    json_line,
    plain_line,
)
from mnc.encode.event import Encoder
from mnc.encode.payloads import payload_writer
from mnc.nats.read.event_parsing import read_event


def written(date):
    """Return the payload of an event with the given `wallTime`."""
    return payload(wallTime={"$date": date})


def shown(subject, *args, **headers):
    """Return the cells of a plain line, without the time."""
    return plain_line(read_event(message(subject, *args, **headers), READ_SUBJECT)).split("\t")[1:]


def test_a_dead_letter_is_shown_as_its_original_event_with_the_cause():
    """If the dead letter's headers are missing, the unknown columns show dashes."""
    headers = {"Mnc_Dead_Letter": "sink_refused", "Mnc_Subject": "cs.users.insert.s:a%20b"}
    cells = ["users", "insert", "s:a b (dead letter: sink_refused)", "-"]
    assert shown("cs_deadletter.users", b"{}", **headers) == cells
    line = json_line(read_event(message("cs_deadletter.users", b"{}", **headers), READ_SUBJECT))
    assert json.loads(line)["dead_letter"] == "sink_refused"
    assert shown("cs_deadletter.users") == ["users", "-", "-", "-"]


def test_the_operation_and_time_of_a_plain_document_come_from_cloudevents_headers():
    """A user field named `operationType` must not be mistaken for event metadata."""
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
def test_lag_is_measured_from_the_write_in_mongodb(content, lag_ms):
    """Lag is based on `wallTime`, or else on `clusterTime`. Without either, a dash is shown."""
    assert shown("cs.users.insert.1", content) == ["users", "insert", "1", lag_ms]


@pytest.mark.parametrize(
    ("token", "text"),
    [("John%20Smith", "John Smith"), ("%FF", "%FF"), ("%zz", "%zz"), ("h:1", "h:1")],
)
def test_percent_encoded_collection_names_and_ids_are_decoded(token, text):
    """Invalid escapes, which other publishers may send, are shown unchanged."""
    assert shown(f"cs.{token}.insert.{token}")[:3] == [text, "insert", text]


@pytest.mark.parametrize("part", ["a%1B[2Jb", "a%0Ab", "a%E2%80%AEb", "a\x1bb"])
def test_control_characters_are_escaped(part):
    """A line feed or an escape sequence in a subject must not break up the output line."""
    assert "".join(shown(f"cs.{part}.{part}.{part}")).isprintable()


def test_json_output_contains_the_whole_event_on_one_line():
    """The line has the payload, subject and sequence number, and the `_id` in Extended JSON."""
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
    """`mnc tail` shows the event's `operationType`, as a custom subject may omit the operation."""
    event = b'{"operationType": "delete"}'
    assert shown("cs.users.any.all", event) == ["users", "delete", "all", "-"]


@pytest.mark.parametrize(
    ("lag_s", "text"),
    [(None, "-"), (0.0042, "4 ms"), (9.99, "9,990 ms"), (75.2, "75 s"), (-0.003, "-3 ms")],
)
def test_lag_is_formatted_in_milliseconds_or_seconds(lag_s, text):
    """Short lags are shown in milliseconds, long lags in seconds, and an unknown lag as a dash."""
    assert format_lag(lag_s) == text


def test_a_terminal_of_80_columns_shows_long_operations_and_object_ids_in_full():
    rows = [("snapshotBegin", "k:null"), ("read", "65f0c0ffee65f0c0ffee65f0")]
    events = [read_event(message("cs.users.{}.{}".format(*it)), READ_SUBJECT) for it in rows]
    console = Console(width=80)
    with console.capture() as capture:
        console.print(event_table(events, today=datetime.now(UTC)))
    assert [tuple(it.split()[2:4]) for it in capture.get().splitlines()] == rows


@pytest.mark.parametrize("name", ["event", "canonical", "debezium"])
def test_a_documents_history_shows_sequence_numbers_and_changed_fields(name):
    change = {
        "_id": {"_data": "8265"},
        "clusterTime": Timestamp(1_699_999_998, 3),
        "operationType": "update",
        "ns": {"db": "shop", "coll": "users"},
        "documentKey": {"_id": 1},
        "updateDescription": {
            "updatedFields": {"address.city": "Bern", "[red]\x1b": 1},
            "removedFields": ["phone"],
            "truncatedArrays": [{"field": "roles", "newSize": 2}],
        },
    }
    write = payload_writer(name, stream="cs")
    encoded = Encoder(stream="cs", write=write, has_cloud_event_headers=True).encode(
        change, "users"
    )
    headers = dict(line.split(": ", 1) for line in encoded.headers.splitlines())
    event = read_event(message(encoded.subject, encoded.payload, **headers), READ_SUBJECT)
    console = Console(width=100)
    with console.capture() as capture:
        console.print(*history_lines([event], today=datetime.now(UTC)))
    details = capture.get().splitlines()[1].strip()
    assert details == r"seq 7  address.city, [red]\x1b, -phone, roles[:2]"
