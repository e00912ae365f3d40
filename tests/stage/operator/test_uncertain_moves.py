"""Moves after which mnc can't know whether changes are skipped or repeated, and says so."""

from dataclasses import replace
from datetime import datetime

import pytest
from tests.stage.operator.player import run
from tests.stage.operator.steps import Drop, Pause, Resume, Rewind, Sleep, Start, Stop, Write

_NAMES = Start(snapshots=False)
_GLOBS = replace(_NAMES, selection="globs")
_MOVED = replace(_GLOBS, stream="payments", home="office")

_STOP = (Stop(), Sleep(2))
_PUBLISH = (Sleep(4), Write("users", 0), Sleep(4))
_RELEASE = (*_PUBLISH, Drop("users"), Sleep(45))
_RECENT_RELEASE = (*_PUBLISH, Drop("users"), Sleep(18))
"""Ends before the collection's marker has expired."""
_WAITING = 7
"""The id of the document that is written while the connector is down."""


def _warnings(outcome, event=".uncertain"):
    return [it for it in outcome.logs if it["event"].endswith(event)]


def _rewind_for(warning):
    """Return the command in a warning's remedy, for five seconds after the warning."""
    assert f"--to {warning['since']}`" in warning["remedy"]
    since, until = (datetime.fromisoformat(warning[it]) for it in ("since", "until"))
    return Rewind("users", (until - since).seconds + 5)


def _inserts(outcome, start, document):
    messages = outcome.messages[start.stream, "users"]
    return [it for it in messages if (it.operation, it.document) == ("insert", str(document))]


@pytest.mark.parametrize(
    ("before", "after", "event"),
    [
        (_GLOBS, _MOVED, "discovery.uncertain"),
        (_GLOBS, replace(_MOVED, selection="names"), "position.uncertain"),
        (_GLOBS, replace(_NAMES, home="office"), "position.uncertain"),
        (replace(_GLOBS, selection="all databases"), _MOVED, "discovery.uncertain"),
        (
            replace(_GLOBS, selection="all databases"),
            replace(_GLOBS, home="office"),
            "discovery.uncertain",
        ),
    ],
)
def test_a_rewind_publishes_what_a_recreated_collection_has_skipped(before, after, event):
    """The warning has the command, and isn't repeated by the next start."""
    steps = [before, *_RELEASE, *_STOP, Write("users", _WAITING), Sleep(9), after, Sleep(5)]
    outcome = run([*steps, *_STOP, after])
    assert not outcome.broken
    assert not _inserts(outcome, after, _WAITING)
    (warning,) = [it for it in _warnings(outcome, event) if it.get("collection") != "test.test"]
    repaired = run([*steps, _rewind_for(warning), Sleep(9)])
    assert not repaired.broken
    assert len(_inserts(repaired, after, _WAITING)) == 1


def test_a_collection_that_is_named_before_its_released_marker_expires_is_reported():
    """Without its checkpoint, it looks like a collection that was forgotten."""
    steps = [_GLOBS, *_RECENT_RELEASE, *_STOP, Write("users", _WAITING), _NAMES, Sleep(5)]
    outcome = run(steps)
    assert not outcome.broken
    assert not _inserts(outcome, _NAMES, _WAITING)
    (warning,) = _warnings(outcome)
    repaired = run([*steps, _rewind_for(warning), Sleep(9)])
    assert len(_inserts(repaired, _NAMES, _WAITING)) == 1


def test_a_collection_that_was_dropped_during_a_move_is_published_when_it_is_named():
    """Discovery can't find it, but a lane finds its marker in the previous stream."""
    steps = [_GLOBS, *_PUBLISH, Write("test", 0), Sleep(1), *_STOP]
    # After the release of another collection, not even a recreation leads to the marker.
    steps += [Write("users", _WAITING), Drop("users"), _MOVED, Sleep(5), Drop("test"), Sleep(45)]
    outcome = run(steps)
    assert not outcome.broken
    assert not _inserts(outcome, _MOVED, _WAITING)
    (warning,) = _warnings(outcome)
    assert "MONGO_WATCH_COLLECTIONS by name" in warning["remedy"]

    repaired = run([*steps, *_STOP, replace(_MOVED, selection="names"), Sleep(5)])
    assert not repaired.broken
    assert len(_inserts(repaired, _MOVED, _WAITING)) == 1


def test_a_dropped_collection_that_moves_before_its_release_is_published_when_it_is_named():
    """Its pending changes precede discovery's position, so discovery doesn't find it."""
    moved = replace(_GLOBS, stream="payments")
    steps = [_GLOBS, *_PUBLISH, Pause("users"), Sleep(5), Write("users", _WAITING), Drop("users")]
    steps += [Sleep(15), *_STOP, moved, Sleep(5)]
    outcome = run(steps)
    assert not outcome.broken
    assert not _inserts(outcome, moved, _WAITING)
    assert [it["event"] for it in _warnings(outcome)] == ["discovery.uncertain"]

    repaired = run([*steps, *_STOP, replace(moved, selection="names"), Sleep(5), Resume("users")])
    assert not repaired.broken
    assert len(_inserts(repaired, moved, _WAITING)) == 1


@pytest.mark.parametrize("earlier", [_GLOBS, replace(_GLOBS, stream="payments")])
def test_events_that_are_repeated_after_a_release_are_reported(earlier):
    """The collection continues at an old checkpoint, and its events have had other subjects."""
    steps = [earlier, Sleep(4), Write("users", 1), Sleep(4), *_STOP]
    steps += [replace(_GLOBS, home="office"), *_RELEASE, *_STOP]
    outcome = run([*steps, Write("users", _WAITING), _GLOBS])
    assert not outcome.broken
    first, second = _inserts(outcome, _GLOBS, 0)
    assert first.change == second.change
    (warning,) = _warnings(outcome, "position.uncertain")
    assert warning["collection"] == "test.users"
    assert warning["reason"].endswith("published again")


def test_a_harmless_move_has_the_same_warning_and_continues():
    """An error would stop moves that lose nothing."""
    outcome = run([_GLOBS, *_PUBLISH, *_STOP, Write("users", _WAITING), _MOVED, Sleep(5)])
    assert not outcome.broken
    assert len(_inserts(outcome, _MOVED, _WAITING)) == 1
    assert [it["event"] for it in _warnings(outcome)] == ["discovery.uncertain"]


@pytest.mark.parametrize(
    "change", [{}, {"stream": "payments"}, {"home": "office"}, {"selection": "names"}], ids=str
)
def test_one_changed_setting_loses_nothing_and_has_no_warning(change):
    """The manual recommends separate steps."""
    after = replace(_GLOBS, **change)
    outcome = run([_GLOBS, *_RELEASE, *_STOP, Write("users", _WAITING), Sleep(9), after, Sleep(5)])
    assert not outcome.broken
    assert len(_inserts(outcome, after, _WAITING)) == 1
    assert not _warnings(outcome)
