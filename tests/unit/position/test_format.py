"""The stored format of markers and checkpoints, which the last release of mnc also uses."""

from dataclasses import fields, replace

import bson
import pytest
from bson import Timestamp

from mnc.model import UNKNOWN_QUERY, ClusterTime, ResumeToken, Snapshot
from mnc.position.format import read_checkpoint, read_marker, write_checkpoint, write_marker
from mnc.position.legacy import CheckpointWithoutRecord
from mnc.position.model import (
    BucketGeneration,
    LaneProgress,
    Marker,
    Outcome,
    Position,
    SavedCheckpoint,
    StreamPosition,
)
from mnc.support.json_text import from_json, to_json

_EVENT = ResumeToken("826553F100000000012B022C0100006E04", b"\x82")
_AT_3, _AT_7, _AT_9 = map(ResumeToken.before, (3, 7, 9))
_QUIET = Position(token=_AT_9, epoch=4, quiet_since=_AT_7, last_event=ClusterTime(7, 0))
_GENERATION = BucketGeneration("d", 5, "g")
_PROGRESS = LaneProgress(position=_QUIET, stream_seq=8, generation=_GENERATION)
_COMPLETED = Outcome(kind="snapshot", state="completed", count=2, ended_at_s=1.5)
_SNAPSHOT = Snapshot(_AT_9, 3, "k", UNKNOWN_QUERY, 50, 100, 1, "z")


@pytest.mark.parametrize(
    ("marker", "payload"),
    [
        (
            Marker(position=Position(token=_EVENT)),
            b'{"token":"826553F100000000012B022C0100006E04","typeBits":"gg==","epoch":0}',
        ),
        (
            Marker(
                position=_QUIET,
                database="shop",
                connector="eu",
                checkpoints_id="a1",
                generation=_GENERATION,
                is_paused=True,
                is_retired=True,
            ),
            (
                b'{"token":"820000000900000000","epoch":4,"lastEvent":{"t":7,"i":0},'
                b'"quietSince":"820000000700000000","store":"a1",'
                b'"form":{"digest":"d","since":5,"id":"g"},'
                b'"database":"shop","connector":"eu","paused":true,"released":true}'
            ),
        ),
        (
            Marker(position=Position(token=_SNAPSHOT.token, backfill=_SNAPSHOT)),
            (
                b'{"token":"820000000900000000S0000000000038254C329A92850F6G","epoch":0,'
                b'"snapshot":{"since":"820000000900000000","documents":3,"after":"k",'
                b'"partial":true,"skipped":1,"documentsPerS":50,"request":100,"until":"z"}}'
            ),
        ),
    ],
    ids=["event", "quiet", "snapshot"],
)
def test_the_serialised_format_of_a_marker_is_stable(marker, payload):
    """Other versions of mnc and the client libraries read these exact bytes."""
    assert to_json(write_marker(marker)) == payload
    assert read_marker(from_json(payload)) == marker


def test_an_oversized_upper_id_bound_of_a_snapshot_is_omitted_rather_than_truncated():
    """A snapshot reads documents in `_id` order, and the marker stores the `_id` at which it ends.

    A huge `_id` is left out, so a resumed snapshot reads to the end of the collection. A truncated
    `_id` would be lower than the real one, and the snapshot would miss its last documents.
    """
    snapshot = _SNAPSHOT._replace(until="z" * 100_000)
    stored = write_marker(Marker(position=Position(token=snapshot.token, backfill=snapshot)))
    assert read_marker(stored).position.backfill == snapshot._replace(until="")


def test_the_serialised_format_of_a_checkpoint_is_stable():
    """After a downgrade, the previous version of mnc must be able to resume from the checkpoint."""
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
        "lastSnapshot": {
            "state": "completed",
            "count": 2,
            "endedAt": 1.5,
            "error": "",
            "token": None,
        },
        "published": 2,
        "record": record | {"token": _AT_9.data},
        "streamSeq": 8,
    }
    written = write_checkpoint(
        _PROGRESS, Timestamp, is_first=True, found_after=_AT_3, completed=_COMPLETED
    )
    assert bson.encode(written) == bson.encode(document)
    assert read_checkpoint(document, "a1") == SavedCheckpoint(
        position=_QUIET,
        stream_seq=8,
        generation=_GENERATION,
        checkpoints_id="a1",
        first=replace(_PROGRESS, stream_seq=0),
        found_after=_AT_3,
        outcomes=(_COMPLETED,),
    )


@pytest.mark.parametrize("value", ["yesterday", [], {}, {"state": "completed", "count": "many"}])
def test_an_applications_field_with_the_name_of_an_outcome_is_ignored(value):
    """A migration may set a field in every collection, and that must not stop a lane."""
    document = write_checkpoint(_PROGRESS, Timestamp) | {"lastSnapshot": value}
    assert read_checkpoint(document, None).outcomes == ()


def test_stale_checkpoint_fields_are_ignored_after_an_older_mnc_has_advanced_the_token():
    """An older mnc updates a checkpoint's resume token, but not the newer `record` subdocument.

    That subdocument states since when the collection has had no changes. After a downgrade and an
    upgrade it is outdated, and trusting it could skip changes.
    """
    document = write_checkpoint(_PROGRESS, Timestamp) | {"token": _EVENT.data, "lastEvent": None}
    assert read_checkpoint(document, None) == CheckpointWithoutRecord(
        position=Position(token=_EVENT, epoch=4), stream_seq=8
    )


def test_the_connector_name_is_read_from_the_legacy_paused_by_field_of_a_marker():
    """Older versions of mnc stored the connector's name only inside a marker's `pausedBy` field.

    When a connector is switched to another stream, it recognises its old markers by that name.
    Without the name, a paused collection would start publishing again.
    """
    stored = write_marker(Marker(position=_QUIET)) | {"pausedBy": "eu@shop.tokens"}
    assert read_marker(stored).connector == "eu"


@pytest.mark.parametrize("name", ["first", "copied", "rewound", "foundAfter"])
@pytest.mark.parametrize("value", ["yes", True, 7, {"by": "ann"}])
def test_an_invalid_value_in_an_optional_checkpoint_field_is_ignored(name, value):
    """A checkpoint with junk in an optional field is read as if that field were absent.

    For example, `copied` holds the resume token of the last snapshot. Tokens are compared as
    strings, so "yes" would seem later than any marker, and mnc would conclude that the stream had
    lost a snapshot.
    """
    document = write_checkpoint(_PROGRESS, Timestamp)
    assert read_checkpoint(document | {name: value}, "a1") == read_checkpoint(document, "a1")


@pytest.mark.parametrize("kind", [Position, LaneProgress, Marker, StreamPosition, SavedCheckpoint])
def test_positions_markers_and_checkpoints_compare_all_their_fields(kind):
    """If equality ignored a field such as the pause flag, a change to it would never be written."""
    assert all(field.compare for field in fields(kind))


def test_changing_the_position_of_a_marker_keeps_all_its_other_fields():
    """Each batch's marker is a copy of the previous marker with a new position.

    If a developer adds a field to `Marker` but forgets to copy it, the next batch would erase it.
    """
    marker = Marker(**{field.name: object() for field in fields(Marker)})
    assert marker.moved_to(_QUIET) == replace(marker, position=_QUIET)


def test_a_position_is_equal_whether_its_implied_fields_are_explicit_or_omitted():
    """Some fields of a position, such as the time of the last event, default to the token's values.

    A marker omits those defaults, while a checkpoint stores them. The same position must compare as
    equal whichever of the two it was read from.
    """
    explicit = Position(token=_EVENT, quiet_since=_EVENT, last_event=_EVENT.cluster_time)
    assert explicit == Position(token=_EVENT)
    assert Position(token=_AT_9, epoch=4) != _QUIET
