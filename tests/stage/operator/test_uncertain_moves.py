"""mnc warns when a change of settings may have skipped or duplicated events.

A *move* is a restart with another stream, checkpoint database or selection of collections. A
dropped collection that a glob matched is *retired*: its lane and checkpoint are removed, and its
marker expires.
"""

from dataclasses import replace
from datetime import datetime
from itertools import pairwise
from unittest.mock import AsyncMock

import pytest
from tests.stage.operator.player import run
from tests.stage.operator.steps import (
    Calls,
    Drop,
    DropDatabase,
    Expire,
    Kill,
    Outage,
    Pause,
    Resume,
    Rewind,
    Sleep,
    Snapshot,
    Start,
    Stop,
    Write,
)
from tests.stage.process import OWN_STREAM
from tests.support.soak import variants

from mnc.nats.markers.retired_markers import RetiredMarkers

_NAMES = Start(snapshots=False)
_GLOBS = replace(_NAMES, selection="globs")
_SECTION = replace(_GLOBS, section="users")
_MOVED = replace(_GLOBS, stream="payments", home="office")

_SETTLE = Sleep(5)
"""Lets the connector finish a start or a request, and publish what is waiting."""
_UNTIL_RETIRED = Sleep(45)
"""After a drop, lets the connector retire the collection, and its marker expire."""
_BEFORE_THE_MARKER_EXPIRES = Sleep(18)

_STOP = (Stop(), Sleep(2))
"""Shuts the connector down, and waits until it has exited."""
_PUBLISH_AN_INSERT = (Sleep(4), Write("users", 0), Sleep(4))
"""Waits for the start, inserts the document 0, and waits until its checkpoint is saved."""
_DROP_USERS = Drop("users")
_WAITING = 7
"""The id of the document that is written while the connector is down."""


def _publish_drop_and_retire(drop=_DROP_USERS, wait=_UNTIL_RETIRED):
    """Return the steps by which `users` publishes an insert, is dropped, and is retired.

    `DropDatabase` also drops the checkpoint collection, which the running connector writes again.
    """
    return (*_PUBLISH_AN_INSERT, drop, wait)


def _warnings(outcome, event=".uncertain"):
    return [it for it in outcome.logs if it["event"].endswith(event)]


def _rewind_for(warning):
    """Return the command in a warning's remedy, for five seconds after the warning."""
    assert f"--to {warning['since']}`" in warning["remedy"]
    since, until = (datetime.fromisoformat(warning[it]) for it in ("since", "until"))
    return Rewind("users", (until - since).seconds + 5)


def _inserts(outcome, start, document):
    messages = outcome.messages[OWN_STREAM if start.section else start.stream, "users"]
    return [it for it in messages if (it.operation, it.document) == ("insert", str(document))]


@pytest.mark.parametrize(
    ("before", "after", "event"),
    [
        (_GLOBS, _MOVED, "discovery.uncertain"),
        (_GLOBS, replace(_MOVED, selection="names"), "position.uncertain"),
        (_GLOBS, replace(_NAMES, home="office"), "position.uncertain"),
        *variants(
            (replace(_GLOBS, selection="all databases"), _MOVED, "discovery.uncertain"),
            (
                replace(_GLOBS, selection="all databases"),
                replace(_GLOBS, home="office"),
                "discovery.uncertain",
            ),
        ),
    ],
)
@pytest.mark.parametrize(
    "drop",
    [_publish_drop_and_retire(), _publish_drop_and_retire(DropDatabase())],
    ids=["collection", "database"],
)
def test_the_rewind_suggested_by_a_warning_recovers_skipped_changes(before, after, event, drop):
    """A dropped collection is recreated while mnc is down, and several settings change at once.

    mnc skips the new insert and logs a warning with a `mnc rewind` command, which publishes the
    insert. The next start doesn't repeat the warning.
    """
    steps = [before, *drop, *_STOP, Write("users", _WAITING), Sleep(9), after, _SETTLE]
    outcome = run([*steps, *_STOP, after])
    assert not outcome.broken
    assert not _inserts(outcome, after, _WAITING)
    (warning,) = [it for it in _warnings(outcome, event) if it.get("collection") != "test.test"]
    repaired = run([*steps, _rewind_for(warning), Sleep(9)])
    assert not repaired.broken
    assert len(_inserts(repaired, after, _WAITING)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("selection", ["globs", *variants("names", "all databases")])
def test_a_move_that_is_interrupted_reverted_and_repeated_skips_nothing_silently(selection):
    """An interrupted change of stream and checkpoint database skips no insert without a warning.

    A collection is paused with an unpublished insert. mnc starts with both new settings and is
    killed, runs with the old stream, and then with the new stream again. After `mnc resume`, the
    insert is published, or a warning suggests `mnc rewind`, which publishes the insert.
    """
    before = replace(_NAMES, selection=selection)
    after = replace(before, stream="payments", home="office")
    paused = [
        before,
        *_PUBLISH_AN_INSERT,
        Pause("users"),
        Sleep(4),
        *_STOP,
        Write("users", _WAITING),
    ]
    warned = 0
    for calls in range(0, 60, 6):
        reverted = [Sleep(3), after, Calls(calls), Kill(), replace(after, stream="cs"), _SETTLE]
        steps = [*paused, *reverted, *_STOP, after, _SETTLE, Resume("users"), _SETTLE]
        outcome = run(steps)
        assert not outcome.broken
        for warning in _warnings(outcome, "position.found_elsewhere"):
            assert warning["collection"] == "test.users"
            assert "`mnc rewind " in warning["remedy"]
            assert not _inserts(outcome, after, _WAITING)
            # The warning names the start of the pause, which is less than 35 seconds ago.
            outcome, warned = run([*steps, Rewind("users", 35), Sleep(9)]), warned + 1
        assert len(_inserts(outcome, after, _WAITING)) == 1
    assert 0 < warned < 10


def test_a_move_after_a_long_outage_warns_about_collections_created_meanwhile():
    """`mnc` warns if it restarts with another NATS stream after changes have left the oplog.

    A collection that matches a glob was created during the downtime, and its first insert is lost.
    The warning must mention collections that were created in that period.
    """
    after = replace(_GLOBS, stream="payments")
    outage = [*_STOP, Write("users", _WAITING), Sleep(30), Expire(1)]
    outcome = run([_GLOBS, Sleep(4), Write("test", 0), Sleep(4), *outage, after, Sleep(9)])
    assert not _inserts(outcome, after, _WAITING)
    (warning,) = _warnings(outcome, "position.renewed")
    assert "collections that were created in that period" in warning["reason"]


def test_a_change_of_the_stream_after_an_interrupted_move_skips_nothing():
    """No insert is lost if the NATS stream is changed after an unfinished start.

    That start used a new checkpoint database, and may have written a checkpoint at the current time
    before it read the marker. Resuming from that checkpoint in the new stream would skip an insert
    that was made while mnc was down.
    """
    before = replace(_NAMES, selection="all databases")
    interrupted = replace(before, home="office")
    first = [Write("users", 0), before, Expire(5), Sleep(1), Kill(), Write("users", _WAITING)]
    after = replace(interrupted, stream="payments")
    for calls in range(12, 28, 2):
        steps = [*first, interrupted, Calls(calls), Stop(), after, Sleep(2)]
        outcome = run(steps)
        assert not outcome.broken
        assert _inserts(outcome, interrupted, _WAITING) + _inserts(outcome, after, _WAITING)


@pytest.mark.slow
@pytest.mark.parametrize("selection", ["globs", *variants("names", "all databases")])
@pytest.mark.parametrize("stream", ["cs", "reports"], ids=["same stream", "third stream"])
def test_a_paused_collection_loses_nothing_if_its_stream_changes_after_an_interrupted_move(
    stream, selection
):
    """`mnc` is killed while it moves to another checkpoint database, and then gets another stream.

    The interrupted start may have left a checkpoint that is ahead of the paused collection's
    marker. The collection must stay paused, and publish the waiting insert when it is resumed.
    """
    interrupted = replace(_GLOBS, home="office", stream=stream)
    after = replace(_MOVED, selection=selection)
    paused = [
        _GLOBS,
        *_PUBLISH_AN_INSERT,
        Pause("users"),
        Sleep(4),
        Write("users", _WAITING),
        Sleep(70),
    ]
    paused += [Write("test", 0), Sleep(4), *_STOP]
    for calls in range(8, 40, 4):
        outcome = run([*paused, interrupted, Calls(calls), Kill(), after, _SETTLE])
        assert not outcome.broken
        assert len(_inserts(outcome, after, _WAITING)) == 1


def test_a_paused_collection_follows_its_marker_to_a_new_stream_after_the_cluster_was_renamed():
    """Changing RAFT_CLUSTER_NAME doesn't keep mnc from finding a marker in its previous stream.

    A collection is paused with an unpublished insert. The first restart changes RAFT_CLUSTER_NAME.
    The second changes the stream and the checkpoint database, so mnc must take the position and the
    pause from the marker in the old stream. After a resume, the new stream gets the insert once.
    """
    renamed = replace(_NAMES, cluster="renamed")
    after = replace(renamed, stream="payments", home="office")
    steps = [
        _NAMES,
        *_PUBLISH_AN_INSERT,
        Pause("users"),
        Sleep(4),
        Write("users", _WAITING),
        *_STOP,
    ]
    outcome = run([*steps, renamed, _SETTLE, *_STOP, after, _SETTLE])
    assert not outcome.broken
    assert len(_inserts(outcome, after, _WAITING)) == 1


def test_a_paused_collection_that_returns_to_a_stream_loses_no_change_if_its_database_is_dropped():
    """An insert made during a pause survives a return to an earlier stream and a database drop.

    The drop deletes the checkpoints, which record the pause. It comes before the restart with the
    earlier stream, after it, or during startup. In the first two cases, the collection must also
    stay paused.
    """
    away = [_NAMES, *_PUBLISH_AN_INSERT, *_STOP, replace(_NAMES, stream="payments"), _SETTLE]
    paused = [*away, Pause("users"), _SETTLE, Write("users", _WAITING), *_STOP]
    returns = [[DropDatabase(), _NAMES], [_NAMES, _SETTLE, DropDatabase()]]
    returns += [[_NAMES, Calls(calls), DropDatabase()] for calls in range(4, 11)]
    for steps in returns:
        outcome = run([*paused, *steps, _SETTLE])
        assert not outcome.broken
        assert len(_inserts(outcome, _NAMES, _WAITING)) == 1


def test_a_collection_that_is_recreated_after_a_move_causes_no_warning_about_its_old_position():
    """A marker that a dropped collection left in the previous NATS stream causes no false alarm.

    The collection is dropped, mnc restarts with another stream, and an insert recreates the
    collection. The insert is published once, and `position.found_elsewhere` isn't logged.
    """
    after = replace(_GLOBS, stream="payments")
    dropped = [_GLOBS, *_PUBLISH_AN_INSERT, Drop("users"), Sleep(4), *_STOP]
    outcome = run([*dropped, after, Sleep(9), Write("users", _WAITING), Sleep(9)])
    assert len(_inserts(outcome, after, _WAITING)) == 1
    assert not _warnings(outcome, "position.found_elsewhere")


def test_switching_from_a_glob_to_names_soon_after_a_drop_warns_of_skipped_changes():
    """`mnc` warns if it may have skipped changes of a collection that was dropped and recreated.

    `users` is watched through a glob and dropped, so mnc deletes its checkpoint, but its marker
    remains. While mnc is down, an insert recreates `users`, and the settings change to list it by
    name. To mnc, this looks as if an operator had deleted the checkpoint to skip ahead, so it skips
    the insert. Running the `mnc rewind` command from the warning publishes the insert.
    """
    steps = [
        _GLOBS,
        *_publish_drop_and_retire(wait=_BEFORE_THE_MARKER_EXPIRES),
        *_STOP,
        Write("users", _WAITING),
        _NAMES,
        _SETTLE,
    ]
    outcome = run(steps)
    assert not outcome.broken
    assert not _inserts(outcome, _NAMES, _WAITING)
    (warning,) = _warnings(outcome)
    repaired = run([*steps, _rewind_for(warning), Sleep(9)])
    assert len(_inserts(repaired, _NAMES, _WAITING)) == 1


@pytest.fixture
def lasting_markers(monkeypatch):
    """As in a work queue, a dropped collection's marker stays, and doesn't show the retirement."""
    monkeypatch.setattr(RetiredMarkers, "can_expire", AsyncMock(return_value=False))


@pytest.mark.usefixtures("lasting_markers")
@pytest.mark.parametrize("selection", ["globs", *variants("all databases")])
@pytest.mark.parametrize("section", ["", "users"], ids=["default stream", "section's stream"])
def test_switching_from_a_glob_to_names_warns_of_skipped_changes_if_markers_never_expire(
    selection, section
):
    """`mnc` warns of a skipped insert even if the stream keeps the markers of dropped collections.

    A collection that a glob matched is dropped. While mnc is down, an insert recreates it, and the
    settings change to list it by name. mnc skips the insert, and the `mnc rewind` command from the
    warning publishes it.
    """
    after = replace(_NAMES, section=section)
    before = replace(after, selection=selection)
    steps = [before, *_publish_drop_and_retire(), *_STOP, Write("users", _WAITING), after, _SETTLE]
    outcome = run(steps)
    assert not _inserts(outcome, after, _WAITING)
    (warning,) = _warnings(outcome)
    assert len(_inserts(run([*steps, _rewind_for(warning), Sleep(9)]), after, _WAITING)) == 1


@pytest.mark.usefixtures("lasting_markers")
def test_listing_a_recreated_collection_by_name_warns_even_after_the_default_stream_changed():
    """Changing NATS_STREAM_NAME doesn't suppress a later warning that changes may be missing.

    The warning is due if a collection that a glob matched is dropped, recreated while mnc is down,
    and then listed by name. mnc recorded the drop under the old NATS_STREAM_NAME, although the
    collection has a stream of its own, and must still find that record.
    """
    moved = replace(_SECTION, stream="reports")
    steps = [
        _SECTION,
        *_publish_drop_and_retire(),
        *_STOP,
        moved,
        Sleep(9),
        *_STOP,
        Write("users", _WAITING),
    ]
    (warning,) = _warnings(run([*steps, replace(moved, selection="names"), _SETTLE]))
    assert warning["collection"] == "test.users"


@pytest.mark.usefixtures("lasting_markers")
def test_listing_a_recreated_collection_by_name_warns_even_if_nats_is_down_at_the_restart():
    """A NATS outage at startup doesn't suppress the warning that changes may be missing.

    The warning is due if a collection that a glob matched is dropped, recreated while mnc is down,
    and then listed by name. During the outage, mnc already records the collection as watched again,
    which must not hide the earlier drop.
    """
    steps = [_GLOBS, Sleep(4), Write("test", 0), Sleep(4), Drop("test"), _UNTIL_RETIRED, *_STOP]
    steps += [Write("test", _WAITING), Sleep(4), Outage("nats", 20)]
    (warning,) = _warnings(run([*steps, replace(_GLOBS, selection="one glob"), Sleep(60)]))
    assert warning["collection"] == "test.test"


def test_watching_a_dropped_collection_by_name_recovers_changes_missed_in_a_stream_switch():
    """The last changes of a dropped collection can be recovered by listing it in the settings.

    While mnc is down, the collection is written to and dropped. mnc restarts with another stream
    and checkpoint database, where its glob can't find the collection, and logs a warning. Once
    listed by name, the collection resumes from its marker in the previous stream.
    """
    steps = [_GLOBS, *_PUBLISH_AN_INSERT, Write("test", 0), Sleep(1), *_STOP]
    # After the retirement of another collection, not even a recreation leads to the marker.
    steps += [
        Write("users", _WAITING),
        Drop("users"),
        _MOVED,
        _SETTLE,
        Drop("test"),
        _UNTIL_RETIRED,
    ]
    outcome = run(steps)
    assert not outcome.broken
    assert not _inserts(outcome, _MOVED, _WAITING)
    (warning,) = _warnings(outcome)
    assert "MONGO_WATCH_COLLECTIONS by name" in warning["remedy"]

    repaired = run([*steps, *_STOP, replace(_MOVED, selection="names"), _SETTLE])
    assert not repaired.broken
    assert len(_inserts(repaired, _MOVED, _WAITING)) == 1


def test_pending_changes_of_a_paused_and_dropped_collection_can_be_recovered_in_a_new_stream():
    """A collection is paused, written to and dropped, and mnc then restarts with another stream.

    The glob no longer finds the dropped collection, so mnc warns that changes may be missing.
    Listing the collection by name and resuming it publishes them.
    """
    moved = replace(_GLOBS, stream="payments")
    steps = [
        _GLOBS,
        *_PUBLISH_AN_INSERT,
        Pause("users"),
        _SETTLE,
        Write("users", _WAITING),
        Drop("users"),
    ]
    steps += [Sleep(15), *_STOP, moved, _SETTLE]
    outcome = run(steps)
    assert not outcome.broken
    assert not _inserts(outcome, moved, _WAITING)
    assert [it["event"] for it in _warnings(outcome)] == ["discovery.uncertain"]

    repaired = run([*steps, *_STOP, replace(moved, selection="names"), _SETTLE, Resume("users")])
    assert not repaired.broken
    assert len(_inserts(repaired, moved, _WAITING)) == 1


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (_GLOBS, _SECTION),
        (_SECTION, _GLOBS),
        (_GLOBS, replace(_GLOBS, stream="payments")),
        (replace(_GLOBS, selection="all databases"), replace(_SECTION, selection="all databases")),
    ],
    ids=["into a section", "out of a section", "whole stream", "database glob"],
)
@pytest.mark.parametrize("history", [[], _publish_drop_and_retire()], ids=["new", "recreated"])
def test_a_warning_names_a_dropped_collection_that_moves_with_pending_changes(
    before, after, history
):
    """`discovery.left_behind` names a dropped collection whose last changes weren't published.

    The collection is paused, written to and dropped. mnc then restarts with another stream for it,
    where the glob can't find it. Listing the collection by name and resuming it publishes the
    changes, and later starts don't repeat the warning.
    """
    steps = [
        before,
        *history,
        *_PUBLISH_AN_INSERT,
        Pause("users"),
        _SETTLE,
        Write("users", _WAITING),
    ]
    steps += [Drop("users"), Sleep(15), *_STOP, after, _SETTLE]
    outcome = run(steps)
    assert not _inserts(outcome, after, _WAITING)
    (warning,) = _warnings(outcome, "discovery.left_behind")
    assert warning["collection"] == "test.users"

    steps += [*_STOP, replace(after, selection="names"), _SETTLE, Resume("users"), _SETTLE]
    repaired = run([*steps, *_STOP, after, _UNTIL_RETIRED, *_STOP, after, _SETTLE])
    assert not repaired.broken
    assert len(_inserts(repaired, after, _WAITING)) == 1
    assert len(_warnings(repaired, "discovery.left_behind")) == 1


def test_listing_a_dropped_collection_publishes_its_changes_although_it_starts_with_a_snapshot():
    """The collection is paused, written to and dropped, and then gets another stream."""
    after = replace(_SECTION, snapshots=True)
    steps = [
        _GLOBS,
        *_PUBLISH_AN_INSERT,
        Pause("users"),
        _SETTLE,
        Write("users", _WAITING),
        Drop("users"),
    ]
    steps += [Sleep(15), *_STOP, after, _SETTLE, *_STOP]
    steps += [replace(after, selection="names"), _SETTLE, Resume("users"), _SETTLE]
    outcome = run(steps)
    assert len(_inserts(outcome, after, _WAITING)) == 1
    assert len(_warnings(outcome, "discovery.left_behind")) == 1


def test_a_collection_that_is_dropped_after_its_move_causes_no_warning():
    """A checkpoint left over from a previous stream isn't mistaken for unpublished changes.

    The collection switches to another NATS stream and is then dropped. All its changes were
    published, so the next start must not log `discovery.left_behind`.
    """
    steps = [_GLOBS, *_PUBLISH_AN_INSERT, *_STOP, _SECTION, _SETTLE, Drop("users"), _UNTIL_RETIRED]
    outcome = run([*steps, *_STOP, _SECTION, _SETTLE])
    assert _warnings(outcome, "discovery.released")
    assert not _warnings(outcome, "discovery.left_behind")


@pytest.mark.parametrize("earlier", [_GLOBS, replace(_GLOBS, stream="payments")])
def test_duplicates_after_switching_back_to_an_old_checkpoint_database_cause_a_warning(earlier):
    """`mnc` warns of duplicates when it has to resume a collection from an outdated checkpoint.

    MONGO_URI is switched to another database and later back, where the old checkpoint remains. In
    between, the collection was dropped and its marker expired. When the collection is recreated,
    the events since the old checkpoint are published again.
    """
    steps = [earlier, Sleep(4), Write("users", 1), Sleep(4), *_STOP]
    steps += [replace(_GLOBS, home="office"), *_publish_drop_and_retire(), *_STOP]
    outcome = run([*steps, Write("users", _WAITING), _GLOBS])
    assert not outcome.broken
    first, second = _inserts(outcome, _GLOBS, 0)
    assert first.change == second.change
    (warning,) = _warnings(outcome, "position.uncertain")
    assert warning["collection"] == "test.users"
    assert "are published again" in warning["reason"]


def test_duplicates_cause_a_warning_if_the_checkpoints_were_dropped_with_the_collection():
    """`mnc` warns of duplicates from an outdated checkpoint, even if the newer one was dropped.

    MONGO_URI is switched from database A to B. B is dropped, with the watched collection and the
    checkpoints. Back on A, mnc resumes from the old checkpoint and publishes an insert again.
    """
    earlier = replace(_GLOBS, home="office")
    steps = [earlier, Sleep(4), Write("users", 1), Sleep(4), *_STOP]
    outcome = run([*steps, _GLOBS, *_publish_drop_and_retire(DropDatabase()), *_STOP, earlier])
    assert not outcome.broken
    assert len(_inserts(outcome, earlier, 0)) == 2
    (warning,) = _warnings(outcome, "position.uncertain")
    assert "are published again" in warning["reason"]


def test_an_outdated_checkpoint_repeats_the_end_of_its_snapshot_with_a_warning():
    """`mnc` warns of duplicates if an outdated checkpoint makes it finish a snapshot twice.

    MONGO_URI is switched to another database during the snapshot, and back after the collection was
    dropped. The checkpoint in the first database still shows the snapshot as running, so a second
    `snapshotEnd` is published. A sink still ends up equal to MongoDB.
    """
    earlier, later = Start(selection="globs", home="office"), Start(selection="globs")
    steps = [earlier, Sleep(4), Write("users", 1, 20), Sleep(4)]
    steps += [Snapshot("users", documents_per_s=1), Sleep(8), *_STOP]
    outcome = run([*steps, later, Sleep(30), *_publish_drop_and_retire(), *_STOP, earlier])
    assert not outcome.broken
    operations = [it.operation for it in outcome.messages["cs", "users"]]
    boundaries = [it for it in operations if it in {"snapshotBegin", "snapshotEnd"}]
    assert ("snapshotEnd", "snapshotEnd") in pairwise(boundaries)
    (warning,) = _warnings(outcome, "position.uncertain")
    assert "are published again" in warning["reason"]


def test_changing_the_stream_and_the_checkpoint_database_together_warns_but_continues():
    """With a new stream and new checkpoints at once, mnc can't be sure that it skipped nothing.

    mnc only warns, because an error would also block migrations that lose nothing, like this one.
    """
    outcome = run([_GLOBS, *_PUBLISH_AN_INSERT, *_STOP, Write("users", _WAITING), _MOVED, _SETTLE])
    assert not outcome.broken
    assert len(_inserts(outcome, _MOVED, _WAITING)) == 1
    assert [it["event"] for it in _warnings(outcome)] == ["discovery.uncertain"]


@pytest.mark.parametrize(
    "change", [{}, {"stream": "payments"}, {"home": "office"}, {"selection": "names"}], ids=str
)
def test_changing_one_setting_at_a_time_loses_nothing_and_logs_no_warning(change):
    """The manual recommends changing the stream, checkpoint database and globs separately."""
    after = replace(_GLOBS, **change)
    outcome = run(
        [
            _GLOBS,
            *_publish_drop_and_retire(),
            *_STOP,
            Write("users", _WAITING),
            Sleep(9),
            after,
            _SETTLE,
        ]
    )
    assert not outcome.broken
    assert len(_inserts(outcome, after, _WAITING)) == 1
    assert not _warnings(outcome)


@pytest.mark.parametrize(
    "earlier", [(), _publish_drop_and_retire()], ids=["first drop", "after a retirement"]
)
@pytest.mark.parametrize("stream", ["cs", "payments"])
def test_replacing_a_glob_by_names_loses_nothing_after_the_checkpoints_were_dropped(
    earlier, stream
):
    """The database with the checkpoints is dropped while mnc runs, so mnc writes them again.

    Later, the collection `test` is created while mnc is down, and is then listed by name. It must
    begin where mnc stopped looking for the glob's collections, not at the restart.
    """
    after = replace(_NAMES, stream=stream)
    dropped = [_GLOBS, *earlier, *_publish_drop_and_retire(DropDatabase()), *_STOP]
    outcome = run([*dropped, Write("test", _WAITING), Sleep(9), after, _SETTLE])
    assert not outcome.broken
    assert [it.document for it in outcome.messages[stream, "test"]].count(str(_WAITING)) == 1
    assert not _warnings(outcome)
