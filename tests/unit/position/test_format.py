"""The stored bytes, which the last release reads and writes, too."""

from dataclasses import fields, replace

import bson
import pytest
from bson import Timestamp

from mnc.json_text import from_json, to_json
from mnc.model import UNKNOWN_QUERY, ClusterTime, ResumeToken, Snapshot
from mnc.position.format import read_checkpoint, read_marker, write_checkpoint, write_marker
from mnc.position.legacy import CheckpointWithoutRecord
from mnc.position.model import (
    BucketGeneration,
    LaneProgress,
    Marker,
    Position,
    SavedCheckpoint,
    StreamPosition,
)

_EVENT = ResumeToken("826553F100000000012B022C0100006E04", b"\x82")
_AT_3, _AT_7, _AT_9 = map(ResumeToken.before, (3, 7, 9))
_QUIET = Position(token=_AT_9, epoch=4, quiet_since=_AT_7, last_event=ClusterTime(7, 0))
_GENERATION = BucketGeneration("d", 5, "g")
_PROGRESS = LaneProgress(position=_QUIET, stream_seq=8, generation=_GENERATION)
_SNAPSHOT = Snapshot(_AT_9, 3, "k", UNKNOWN_QUERY, 50, 100, 1, "z")


@pytest.mark.parametrize(
    ("marker", "payload"),
    [
        (
            Marker(position=Position(token=_EVENT)),
            (
                b'{"token":"826553F100000000012B022C0100006E04","typeBits":"gg==","epoch":0,'
                b'"clusterTime":{"t":1700000000,"i":1}}'
            ),
        ),
        (
            Marker(
                position=_QUIET,
                database="shop",
                connector="eu",
                checkpoints_id="a1",
                generation=_GENERATION,
                is_paused=True,
                is_released=True,
            ),
            (
                b'{"token":"820000000900000000","epoch":4,"lastEvent":{"t":7,"i":0},'
                b'"quietSince":"820000000700000000","store":"a1",'
                b'"form":{"digest":"d","since":5,"id":"g"},"clusterTime":{"t":9,"i":0},'
                b'"database":"shop","connector":"eu","paused":true,"released":true}'
            ),
        ),
        (
            Marker(position=Position(token=_SNAPSHOT.token, backfill=_SNAPSHOT)),
            (
                b'{"token":"820000000900000000S0000000000038254C329A92850F6G","epoch":0,'
                b'"snapshot":{"since":"820000000900000000","documents":3,"after":"k",'
                b'"partial":true,"skipped":1,"documentsPerS":50,"request":100,"until":"z"},'
                b'"clusterTime":{"t":9,"i":0}}'
            ),
        ),
    ],
    ids=["event", "quiet", "snapshot"],
)
def test_a_marker_keeps_its_bytes(marker, payload):
    """Other versions and the clients read them."""
    assert to_json(write_marker(marker)) == payload
    assert read_marker(from_json(payload)) == marker


def test_a_long_end_of_a_snapshot_is_left_out_rather_than_shortened():
    """A shortened `_id` would sort earlier, so the snapshot would miss its last documents."""
    snapshot = _SNAPSHOT._replace(until="z" * 100_000)
    stored = write_marker(Marker(position=Position(token=snapshot.token, backfill=snapshot)))
    assert read_marker(stored).position.backfill == snapshot._replace(until="")


def test_a_checkpoint_keeps_its_bytes():
    """After a rollback, the last release continues from it."""
    position = {
        "token": _AT_9.data,
        "typeBits": None,
        "epoch": 4,
        "snapshot": None,
        "lastEvent": Timestamp(7, 0),
    }
    record = {"quietSince": _AT_7.data, "form": {"digest": "d", "since": 5, "id": "g"}}
    document = position | {
        "first": position | record,
        "foundAfter": _AT_3.data,
        "published": 2,
        "record": record | {"token": _AT_9.data},
        "streamSeq": 8,
    }
    written = write_checkpoint(_PROGRESS, Timestamp, is_first=True, found_after=_AT_3, published=2)
    assert bson.encode(written) == bson.encode(document)
    assert read_checkpoint(document, "a1") == SavedCheckpoint(
        position=_QUIET,
        stream_seq=8,
        generation=_GENERATION,
        checkpoints_id="a1",
        first=replace(_PROGRESS, stream_seq=0),
        found_after=_AT_3,
    )


def test_a_record_that_an_earlier_release_left_behind_is_ignored():
    """Its quiet interval would hide the changes that the release has published since."""
    document = write_checkpoint(_PROGRESS, Timestamp) | {"token": _EVENT.data, "lastEvent": None}
    assert read_checkpoint(document, None) == CheckpointWithoutRecord(
        position=Position(token=_EVENT, epoch=4), stream_seq=8
    )


def test_the_connector_of_an_earlier_pause_is_read():
    """The pause would be lost in a move to another stream."""
    stored = write_marker(Marker(position=_QUIET)) | {"pausedBy": "eu@shop.tokens"}
    assert read_marker(stored).connector == "eu"


@pytest.mark.parametrize("name", ["first", "copied", "rewound", "foundAfter"])
@pytest.mark.parametrize("value", ["yes", True, 7, {"by": "ann"}])
def test_a_foreign_value_in_an_optional_field_is_ignored(name, value):
    """As a token, "yes" sorts last, so it would look like a snapshot that the stream has lost."""
    document = write_checkpoint(_PROGRESS, Timestamp)
    assert read_checkpoint(document | {name: value}, "a1") == read_checkpoint(document, "a1")


@pytest.mark.parametrize("kind", [Position, LaneProgress, Marker, StreamPosition, SavedCheckpoint])
def test_equality_ignores_no_field(kind):
    """A comparison that ignored a pause or a generation would skip the write that stores it."""
    assert all(field.compare for field in fields(kind))


def test_a_moved_marker_keeps_every_other_field():
    """Otherwise the next batch would erase a field that was added to markers."""
    marker = Marker(**{field.name: object() for field in fields(Marker)})
    assert marker.moved_to(_QUIET) == replace(marker, position=_QUIET)


def test_positions_with_the_same_meaning_are_equal():
    """A marker leaves out what its token implies, and a checkpoint doesn't."""
    explicit = Position(token=_EVENT, quiet_since=_EVENT, last_event=_EVENT.cluster_time)
    assert explicit == Position(token=_EVENT)
    assert Position(token=_AT_9, epoch=4) != _QUIET
