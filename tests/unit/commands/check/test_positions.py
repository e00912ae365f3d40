"""`mnc check` reports whether each collection can resume from its position."""

import pytest
from tests.fakes.values import checkpoint, saved

from mnc.commands.check.mongo import KnownPositions
from mnc.commands.check.positions import position_findings
from mnc.config import load_settings
from mnc.errors import CheckpointRefusedError, NatsRefusedError
from mnc.model import ClusterTime, ResumeToken, StreamSeq
from mnc.mongo.oplog.growth import OplogSize
from mnc.position.model import LaneProgress, Marker, Position, StreamPosition

_NOW = ClusterTime(1_800_000_000, 1)
_WEEK_AGO = ClusterTime(_NOW.seconds - 7 * 86400, 1)
_MONTH_S = 30 * 86400
_WATCHED = {"MONGO_WATCH_COLLECTIONS": "users,movies"}


def _at(age_s):
    token = ResumeToken(f"82{_NOW.seconds - age_s:08X}000000012B0229296E04")
    return LaneProgress(position=Position(token=token), stream_seq=StreamSeq(7))


def _marker(progress, database, **more):
    marker = Marker(position=progress.position, database=database, **more)
    return StreamPosition.at(marker, progress.stream_seq)


def _judge(stored=(), markers=(), oldest=_WEEK_AGO, forgotten=(), size=None, **environ):
    settings = load_settings({"MONGO_URI": "mongodb://127.0.0.1/shop", **_WATCHED, **environ})
    stored = {
        settings.namespace_of(name): saved(it) if isinstance(it, LaneProgress) else it
        for name, it in dict(stored).items()
    }
    markers = {settings.namespace_of(name): it for name, it in dict(markers).items()}
    in_mongo = KnownPositions(now=_NOW, oldest=oldest, stored=stored)
    in_mongo.forgotten = [*map(settings.namespace_of, forgotten)]
    in_mongo.growth.add(size, _NOW.seconds)
    return list(position_findings(settings, settings.selections.names, markers, in_mongo))


@pytest.mark.parametrize(
    ("stored", "markers", "oldest", "expected"),
    [
        ({}, {}, _WEEK_AGO, [("ok", "users, movies: no position yet")]),
        (
            {"users": 60, "movies": 90},
            {},
            _WEEK_AGO,
            [("ok", "users, movies: the oldest position is from 90 s")],
        ),
        (
            {"users": 60},
            {},
            _WEEK_AGO,
            [("ok", "users: the oldest position is from 60 s"), ("ok", "movies: no position yet")],
        ),
        # The marker takes precedence, so the checkpoint may lag by any amount.
        (
            {"users": _MONTH_S, "movies": 60},
            {"users": 60},
            _WEEK_AGO,
            [("ok", "users, movies: the oldest position is from 60 s")],
        ),
        (
            {"users": _MONTH_S, "movies": 60},
            {},
            _WEEK_AGO,
            [("problem", "no longer reaches back to the positions of users"), ("ok", "movies: ")],
        ),
        (
            {"users": -3600, "movies": -5},
            {},
            _WEEK_AGO,
            [
                ("problem", "the positions of users are in the future"),
                ("ok", "movies: the oldest position is from 0"),
            ],
        ),
        (
            {"users": _MONTH_S, "movies": 60},
            {},
            None,
            [("ok", "users, movies: the oldest position is from 30 days")],
        ),
    ],
)
def test_each_resume_position_is_checked_against_the_oplog_window(
    stored, markers, oldest, expected
):
    """A position is reported as valid, not stored yet, older than the oplog, or in the future."""
    stored = {name: _at(age) for name, age in stored.items()}
    markers = {name: _marker(_at(age), "shop") for name, age in markers.items()}
    findings = _judge(stored, markers, oldest=oldest)
    assert len(findings) == len(expected)
    for finding, (level, said) in zip(findings, expected, strict=True):
        assert finding.level == level
        assert said in finding.found


def test_an_unreadable_position_does_not_prevent_checking_the_others():
    """The unreadable position is reported as a problem, with a remedy."""
    spoilt = CheckpointRefusedError("spoilt", remedy="restore it")
    unreadable, known = _judge({"users": spoilt, "movies": _at(60)})
    assert unreadable.level == "problem"
    assert unreadable.found == "the position of users can't be read: spoilt"
    assert unreadable.remedy == "restore it"
    assert known.found.startswith("movies: ")
    foreign = NatsRefusedError("no marker")
    (unreadable,) = _judge(markers={"users": foreign, "movies": foreign})
    assert unreadable.found == "the position of users can't be read, nor those of 1 more: no marker"


def test_check_suggests_mnc_snapshot_for_a_collection_that_already_has_a_position():
    """MONGO_SNAPSHOT=initial only takes snapshots of collections that have no position yet."""
    known, new = _judge({"users": _at(60)}, MONGO_SNAPSHOT="initial")
    assert "mnc snapshot users" in known.remedy
    assert not new.remedy
    assert not _judge({"users": _at(60)})[0].remedy


def test_a_position_marker_from_another_database_is_reported_as_a_problem():
    """The stream already holds a collection with the same name from a different database."""
    north = _marker(checkpoint(1, stream_seq=7), "north")
    foreign, known = _judge({"users": _at(60), "movies": _at(60)}, {"users": north})
    assert foreign.level == "problem"
    assert "already holds the events of the database north, not of" in foreign.found
    assert "NATS_STREAM_NAME" in foreign.remedy
    assert known.found.startswith("movies: ")


@pytest.mark.parametrize(
    ("environ", "said"),
    [
        ({"MONGO_ON_HISTORY_LOST": "now"}, "skip the lost changes"),
        ({"MONGO_ON_HISTORY_LOST": "snapshot"}, "take a snapshot"),
        ({"MONGO_SNAPSHOT": "when_needed"}, "take a snapshot"),
    ],
)
def test_automatic_recovery_makes_a_lost_position_only_a_warning(environ, said):
    """`mnc check` only warns about a position older than the oplog if mnc will recover by itself.

    MONGO_ON_HISTORY_LOST=snapshot is one such setting. A position that is later than MongoDB's
    current time is still reported as a problem, because those settings don't apply to it.
    """
    ahead, lost = _judge({"users": _at(_MONTH_S), "movies": _at(-3600)}, **environ)
    assert (lost.level, ahead.level) == ("warning", "problem")
    assert lost.found.endswith(said)
    assert "mnc forget" in ahead.remedy


@pytest.mark.parametrize("age_s", [_MONTH_S, -3600])
def test_an_unusable_position_is_only_a_warning_after_mnc_forget(age_s):
    """`mnc forget` has requested that the position be discarded, so mnc won't resume from it."""
    users, movies = _judge({"users": _at(age_s), "movies": _at(age_s)}, forgotten=["users"])
    assert (users.level, movies.level) == ("warning", "problem")


@pytest.mark.parametrize(
    "environ", [{"MONGO_SNAPSHOT": "when_needed"}, {"MONGO_ON_HISTORY_LOST": "snapshot"}]
)
def test_a_lost_position_from_another_mongodb_needs_mnc_forget(environ):
    """The marker names another checkpoint collection, and its position is older than the oplog."""
    markers = {"users": _marker(_at(_MONTH_S), "shop", checkpoints_id="other")}
    finding = _judge(markers=markers, **environ)[0]
    assert finding.level == "problem"
    assert "mnc forget" in finding.remedy


def test_check_warns_about_an_old_position_before_the_oplog_first_rolls_over():
    """An oplog that has never been full still has every change, but may soon discard the oldest.

    Here the oplog is 90% full after seven days, so a position from six days ago will soon be lost.
    """
    size = OplogSize(900, 1000, began_s=_WEEK_AGO.seconds)
    users, movies = _judge({"users": _at(6 * 86400), "movies": _at(60)}, size=size)
    assert (users.level, users.code, movies.level) == ("warning", "oplog_ending", "ok")
