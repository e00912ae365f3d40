"""Table-driven tests of `plan_relocation`: the state stored for each stream, and the plan."""

import doctest
from dataclasses import replace

import pytest
from tests.fakes.values import NAMESPACE, token
from tests.unit.position.rows import (
    GENERATION,
    ID,
    LOST,
    NOW,
    Row,
    at,
    history,
    marker_at,
    planned,
    progress_at,
    saved_at,
    stream_at,
    with_snapshot,
)

import mnc.position.relocation
from mnc.errors import CheckpointRefusedError, CheckpointUnavailableError, NatsRefusedError
from mnc.model import UNKNOWN_QUERY
from mnc.position.inputs import Stored
from mnc.position.model import Marker, Position, StreamPosition
from mnc.position.plan import (
    Adoption,
    CreateCheckpoint,
    PlanAgain,
    ReadAgain,
    ReportAdoption,
    ReportGap,
    ReportMarkerElsewhere,
    ReportUnknownRetirement,
    ResetCheckpoint,
    Settled,
)
from mnc.position.questions import CheckpointsId, CurrentToken, EventLoss, HistoryLoss
from mnc.position.relocation.planner import plan_checkpoint, plan_relocation
from mnc.position.relocation.records import (
    IsRunning,
    LeftCheckpoint,
    OtherCheckpoint,
    OtherCheckpoints,
    OtherMarkers,
    RetirementMarkers,
    Search,
    Searches,
)
from mnc.position.requests import Requests, SnapshotRequest
from mnc.position.retirement import RetirementRecord

_SAME_NAME = {"connector": "connector"}
_AT_5_MS = token(5).cluster_time.seconds * 1000
_HAS_5 = {HistoryLoss(token(5).cluster_time): None}
_HAS_6 = {HistoryLoss(token(6).cluster_time): None}
_COPYING = with_snapshot(at(5), documents=3, after="key", request=100)
_PARTIAL = with_snapshot(at(5), where=UNKNOWN_QUERY, request=100)
_PAUSED_BY_OTHERS = stream_at(at(5), is_paused=True, pause_changed_at=200, checkpoints_id="another")
_BOTH_AT_5 = Stored(stream_at(at(5)), saved_at(at(5)))
_RETIREMENT = RetirementRecord(
    database=NAMESPACE.database, token=token(7), included=(".*",), excluded=(), kept=frozenset()
)
_GLOB = {"searched_in": NAMESPACE.database}
_SNAPSHOT_AFTER_5 = replace(progress_at(with_snapshot(at(5))), found_at=NOW)
_DAMAGED = OtherCheckpoint("old", "connector", token(5), CheckpointRefusedError("damaged"))


def _in(stream, position, *, connector="connector", paused_at=None, resumed_at=None):
    """Return a checkpoint for another stream."""
    is_paused, changed_at = paused_at is not None, paused_at or resumed_at
    return OtherCheckpoint(stream, connector, position.token, position, is_paused, changed_at)


def _others(*checkpoints):
    return {OtherCheckpoints(): checkpoints}


def _searched(number, *, connector=None, is_for_this_stream=False):
    return Search(NAMESPACE.database, connector, is_for_this_stream, token(number))


def _creates(position, *reports, pause=None, generation=None):
    first = progress_at(position, generation=generation)
    return [*reports, CreateCheckpoint(first, pause)], PlanAgain()


def _settles(*reports):
    return [*reports], Settled()


_NEW_OR_MOVED = {
    "a new collection begins now": Row(
        Stored(),
        _creates(Position(token=NOW, epoch=3)),
        {Searches(): (), CurrentToken(): NOW},
        {"epoch": 3},
    ),
    "a new collection begins with a snapshot": Row(
        Stored(),
        _creates(with_snapshot(Position(token=NOW))),
        {Searches(): (), CurrentToken(): NOW},
        {"snapshot_setting": "initial"},
    ),
    "a moved collection continues from its other stream": Row(
        Stored(), _creates(at(5)), _others(_in("old", at(5, epoch=7))) | _HAS_5, _SAME_NAME
    ),
    "the highest token applies": Row(
        Stored(),
        _creates(at(5)),
        _others(_in("a", at(3)), _in("b", at(5)), _in("c", at(4))) | _HAS_5,
        _SAME_NAME,
    ),
    "this connector's checkpoint takes precedence over one that is further ahead": Row(
        Stored(),
        _creates(at(5)),
        _others(_in("reports", at(7), connector="other"), _in("old", at(5))) | _HAS_5,
        _SAME_NAME,
    ),
    "a snapshot waits for the pending changes, and keeps the pause": Row(
        Stored(),
        ([CreateCheckpoint(_SNAPSHOT_AFTER_5, Adoption(None, "old"))], PlanAgain()),
        {**_others(_in("old", at(5), paused_at=200)), **_HAS_5, CurrentToken(): NOW},
        {"snapshot_setting": "initial", **_SAME_NAME},
    ),
    "the checkpoint of a stopped connector supplies a position, but no pause": Row(
        Stored(),
        _creates(at(5)),
        _others(_in("old", at(5), paused_at=200))
        | {CurrentToken(): NOW, IsRunning("old"): False, **_HAS_5},
    ),
    "the checkpoint of a running connector supplies nothing": Row(
        Stored(),
        _creates(Position(token=NOW)),
        _others(_in("old", at(5))) | {CurrentToken(): NOW, IsRunning("old"): True, Searches(): ()},
    ),
    "a moved collection leaves its backfill behind": Row(
        Stored(), _creates(at(5)), _others(_in("old", _COPYING)) | _HAS_5, _SAME_NAME
    ),
    "its quiet interval never begins after its position": Row(
        Stored(),
        _creates(at(5)),
        _others(_in("old", replace(_COPYING, quiet_since=None))) | _HAS_5,
        _SAME_NAME,
    ),
    "a moved collection whose position is lost reports the gap": Row(
        Stored(),
        _creates(Position(token=NOW), ReportGap(token(5), NOW)),
        {**_others(_in("old", at(5))), **history(5, loss=LOST), CurrentToken(): NOW},
        _SAME_NAME,
    ),
    "a damaged checkpoint stops the collection that would continue from it": Row(
        Stored(), ([], CheckpointRefusedError), _others(_DAMAGED), _SAME_NAME
    ),
    "a damaged checkpoint doesn't matter if another is later": Row(
        Stored(), _creates(at(6)), _others(_DAMAGED, _in("later", at(6))) | _HAS_6, _SAME_NAME
    ),
    "another database's marker isn't the first position": Row(
        Stored(stream_at(at(5), database="north")),
        _creates(Position(token=NOW)),
        {Searches(): (), CurrentToken(): NOW},
    ),
    "a name in place of a glob continues where discovery was": Row(
        Stored(), _creates(at(5)), {Searches(): [_searched(5, is_for_this_stream=True)], **_HAS_5}
    ),
    "so it does after a move, whatever other connectors have searched": Row(
        Stored(),
        _creates(at(5)),
        {
            Searches(): [
                _searched(3, is_for_this_stream=True),
                _searched(5, **_SAME_NAME),
                _searched(7),
            ],
            **_HAS_5,
        },
        _SAME_NAME,
    ),
    "a retired collection gets no checkpoint": Row(
        Stored(retirement=_RETIREMENT), ([], CheckpointUnavailableError), policy=_GLOB
    ),
    "an obsolete checkpoint isn't settled": Row(
        _BOTH_AT_5._replace(retirement=_RETIREMENT), ([], CheckpointUnavailableError), policy=_GLOB
    ),
}

_FORGOTTEN = {CheckpointsId(): ID, EventLoss(token(5)): None}
_SKIPS_SINCE_5 = _creates(Position(token=NOW), ReportUnknownRetirement(token(5), NOW))

_MISSING_CHECKPOINTS = {
    "after all checkpoints were dropped, the marker applies": Row(
        Stored(stream_at(at(5), generation=GENERATION)),
        _creates(at(5), generation=GENERATION),
        {CheckpointsId(): None},
    ),
    "a pause survives dropped checkpoints": Row(
        Stored(stream_at(at(5), is_paused=True)),
        _creates(at(5), pause=Adoption()),
        {CheckpointsId(): "another"},
    ),
    "a partial snapshot ends if its query was dropped": Row(
        Stored(stream_at(_PARTIAL)), _creates(_PARTIAL.end_backfill()), {CheckpointsId(): None}
    ),
    "a deleted checkpoint forgets the collection and its pause": Row(
        Stored(stream_at(at(5), is_paused=True)),
        _SKIPS_SINCE_5,
        {**_FORGOTTEN, CurrentToken(): NOW},
    ),
    "a forgotten collection doesn't go back to a stream that it has left": Row(
        Stored(stream_at(at(5))),
        _SKIPS_SINCE_5,
        {**_others(_in("old", at(4))), **_FORGOTTEN, CurrentToken(): NOW},
        _SAME_NAME,
    ),
    "a forgotten collection continues from a stream that it has been in since": Row(
        Stored(stream_at(at(5))),
        _creates(at(6)),
        _others(_in("since", at(6))) | _FORGOTTEN | _HAS_6,
        _SAME_NAME,
    ),
    "a forgotten collection doesn't continue from another connector's stream": Row(
        Stored(stream_at(at(5))),
        _SKIPS_SINCE_5,
        {**_others(_in("reports", at(6), connector="other")), **_FORGOTTEN, CurrentToken(): NOW},
        _SAME_NAME,
    ),
    "a restored MongoDB doesn't forget the collection": Row(
        Stored(stream_at(at(5))), _creates(at(5)), {CheckpointsId(): ID, EventLoss(token(5)): LOST}
    ),
    "a checkpoint collection without an id gets one": Row(
        Stored(None, saved_at(at(5), checkpoints_id=None)), _creates(at(5))
    ),
}

_PAUSED_IN_PAYMENTS = _in("payments", at(3), paused_at=_AT_5_MS)

_PAUSES = {
    "a moved collection gets its pause with its first checkpoint": Row(
        Stored(),
        _creates(at(5), pause=Adoption(None, "old")),
        _others(_in("old", at(5), paused_at=0)) | _HAS_5,
        _SAME_NAME,
    ),
    "a checkpoint that discovery has created gets that pause at the first start": Row(
        Stored(None, saved_at(at(8), first=8)),
        _creates(at(8), pause=Adoption(None, "old")),
        _others(_in("old", at(5), paused_at=0)),
        _SAME_NAME,
    ),
    "the position and the pause may come from different streams": Row(
        Stored(),
        _creates(at(5), pause=Adoption(None, "payments")),
        _others(_in("old", at(5), resumed_at=100), _PAUSED_IN_PAYMENTS) | _HAS_5,
        _SAME_NAME,
    ),
    "a collection that returns to its stream keeps its pause": Row(
        _BOTH_AT_5._replace(requests=Requests(pause_changed_at=100)),
        _creates(at(5), pause=Adoption(100, "payments")),
        _others(_PAUSED_IN_PAYMENTS),
        _SAME_NAME,
    ),
    "a resume takes precedence over an earlier pause in another stream": Row(
        _BOTH_AT_5._replace(requests=Requests(pause_changed_at=_AT_5_MS + 1)),
        _settles(),
        _others(_PAUSED_IN_PAYMENTS),
        _SAME_NAME,
    ),
    "so does a resume in a third stream": Row(
        _BOTH_AT_5,
        _settles(),
        _others(_PAUSED_IN_PAYMENTS, _in("third", at(2), resumed_at=_AT_5_MS + 1)),
        _SAME_NAME,
    ),
    "another connector's pause never applies": Row(
        _BOTH_AT_5, _settles(), _others(_PAUSED_IN_PAYMENTS), {"connector": "other"}
    ),
    "a pause in another stream is ignored if this stream has advanced since": Row(
        _BOTH_AT_5, _settles(), _others(_in("payments", at(3), paused_at=_AT_5_MS - 1)), _SAME_NAME
    ),
    "a pause from another checkpoint collection is adopted": Row(
        Stored(stream_at(at(5), is_paused=True, checkpoints_id="another"), saved_at(at(4))),
        _creates(at(4), pause=Adoption()),
    ),
    "a resume from before another checkpoint collection's pause is replaced": Row(
        Stored(_PAUSED_BY_OTHERS, saved_at(at(4)), Requests(pause="resume", pause_changed_at=100)),
        _creates(at(4), pause=Adoption(100)),
    ),
    "a pause replaces an earlier resume that has been carried out": Row(
        Stored(_PAUSED_BY_OTHERS, saved_at(at(4)), Requests(pause_changed_at=100)),
        _creates(at(4), pause=Adoption(100)),
    ),
    "a later resume takes precedence over another checkpoint collection's pause": Row(
        Stored(_PAUSED_BY_OTHERS, saved_at(at(5)), Requests(pause_changed_at=300)), _settles()
    ),
    "a pause that this checkpoint has ended isn't adopted from the marker": Row(
        Stored(stream_at(at(5), is_paused=True), saved_at(at(5))), _settles()
    ),
    "a request to forget takes precedence over a pause": Row(
        Stored(_PAUSED_BY_OTHERS, saved_at(at(5)), Requests(forget=100)), _settles()
    ),
}

_NEW = Stored(None, saved_at(at(8), first=8, stream_seq=0))
_LEFT = marker_at(at(5), checkpoints_id="dropped", **_SAME_NAME)
_LEFT_PAUSED = replace(_LEFT, is_paused=True, pause_changed_at=200)
_PAUSED_LATER = replace(_LEFT_PAUSED, pause_changed_at=_AT_5_MS + 1)
_GO_BACK = ResetCheckpoint(progress_at(at(5)), _NEW.checkpoint, True)
_ADOPTS = ReportAdoption("old", _LEFT_PAUSED)


def _found(old, **others):
    return {OtherMarkers(): {"old": old, **others}}


_OTHER_STREAMS = {
    "a restart searches no other stream": Row(_BOTH_AT_5, _settles()),
    "nor does a start after a purge": Row(Stored(None, saved_at(at(5))), _settles()),
    "nor does a collection that is to be forgotten": Row(
        _NEW._replace(requests=Requests(forget=100)), _settles()
    ),
    "nor does a collection that was retired since": Row(
        Stored(None, replace(_NEW.checkpoint, found_after=token(7))), _settles()
    ),
    "a new collection searches the other streams": Row(_NEW, _settles(), {OtherMarkers(): {}}),
    "a collection that has moved without its checkpoints continues at its marker": Row(
        _NEW,
        ([ReportAdoption("old", _LEFT), _GO_BACK], ReadAgain()),
        {**_found(_LEFT), **history(5)},
        _SAME_NAME,
    ),
    "a later marker of another connector doesn't hide that marker": Row(
        _NEW,
        ([ReportAdoption("old", _LEFT), _GO_BACK], ReadAgain()),
        {**_found(_LEFT, reports=marker_at(at(7))), **history(5)},
        _SAME_NAME,
    ),
    "a marker that has left the oplog is a gap": Row(
        _NEW,
        _settles(ReportGap(token(5), token(8))),
        {**_found(_LEFT), **history(5, loss=LOST)},
        _SAME_NAME,
    ),
    "a previous owner doesn't report that gap": Row(
        Stored(None, saved_at(at(8, epoch=4), first=8, stream_seq=0)),
        _settles(),
        {**_found(_LEFT), **history(5, loss=LOST)},
        {"epoch": 3, **_SAME_NAME},
    ),
    "a later checkpoint for a third stream supersedes that marker": Row(
        _NEW, _settles(), _others(_in("third", at(8))) | _found(_LEFT_PAUSED), _SAME_NAME
    ),
    "a later checkpoint that an interrupted start has left doesn't supersede that marker": Row(
        _NEW,
        ([ReportAdoption("old", _LEFT), _GO_BACK], ReadAgain()),
        _others(_in("third", at(8))._replace(is_provisional=True)) | _found(_LEFT) | history(5),
        _SAME_NAME,
    ),
    "a collection that was forgotten since doesn't go back to that marker": Row(
        Stored(None, saved_at(at(5).advance(token(9)), first=9, stream_seq=0)),
        _settles(),
        _found(_LEFT),
        _SAME_NAME,
    ),
    "the marker of a retired collection is ignored": Row(
        _NEW, _settles(), _found(replace(_LEFT, is_retired=True)), _SAME_NAME
    ),
    "a pause before the collection has caught up in another stream is adopted": Row(
        Stored(stream_at(at(7), checkpoints_id="dropped"), saved_at(at(7), first=7, stream_seq=0)),
        _creates(at(7), ReportAdoption("old", _PAUSED_LATER), pause=Adoption()),
        {**history(7), **_found(_PAUSED_LATER), **history(5)},
        _SAME_NAME,
    ),
    "a pause in another stream isn't adopted after a resume in this stream": Row(
        Stored(
            stream_at(at(5), checkpoints_id="dropped", pause_changed_at=_AT_5_MS + 2),
            saved_at(at(5), first=5, stream_seq=0),
        ),
        _settles(),
        {**history(5), **_found(_PAUSED_LATER)},
        _SAME_NAME,
    ),
    "nothing is adopted if another MongoDB publishes to this stream": Row(
        _NEW._replace(in_stream=stream_at(at(9), checkpoints_id="another")),
        ([], NatsRefusedError),
        history(9, event_loss=LOST),
        _SAME_NAME,
    ),
    "nothing is adopted if another database has the marker's subject": Row(
        _NEW._replace(in_stream=stream_at(at(9), checkpoints_id="another", database="north")),
        ([], NatsRefusedError),
    ),
    "a pause and its changes survive a move whose checkpoints are dropped": Row(
        _NEW,
        _creates(at(5), _ADOPTS, _GO_BACK, pause=Adoption()),
        {**_found(_LEFT_PAUSED), **history(5)},
        _SAME_NAME,
    ),
    "the changes also survive a resume that precedes the pause's adoption": Row(
        _NEW._replace(requests=Requests(pause_changed_at=300)),
        ([_ADOPTS, _GO_BACK], ReadAgain()),
        {**_found(_LEFT_PAUSED), **history(5)},
        _SAME_NAME,
    ),
    "the changes also survive a second pause that precedes the adoption": Row(
        _NEW._replace(requests=Requests(pause="pause", pause_changed_at=300)),
        ([_ADOPTS, _GO_BACK], ReadAgain()),
        {**_found(_LEFT_PAUSED), **history(5)},
        _SAME_NAME,
    ),
    "after that resume, nothing is left to adopt or to report": Row(
        Stored(None, saved_at(at(5), first=5, stream_seq=0), Requests(pause_changed_at=300)),
        _settles(),
        _found(_LEFT_PAUSED),
        _SAME_NAME,
    ),
    "a pause survives the loss of its position in the oplog": Row(
        _NEW,
        _creates(at(8), _ADOPTS, pause=Adoption()),
        {**_found(_LEFT_PAUSED), **history(5, loss=LOST)},
        _SAME_NAME,
    ),
    "the gap is reported after that pause is stored": Row(
        _NEW._replace(requests=Requests(pause="pause")),
        _settles(ReportGap(token(5), token(8))),
        {**_found(_LEFT_PAUSED), **history(5, loss=LOST)},
        _SAME_NAME,
    ),
    "the pause of another MongoDB isn't adopted": Row(
        _NEW,
        _settles(ReportMarkerElsewhere("old", _LEFT_PAUSED)),
        {**_found(_LEFT_PAUSED), **history(5, event_loss=LOST)},
        _SAME_NAME,
    ),
    "the marker of a connector that may be running is only reported": Row(
        _NEW,
        _settles(ReportMarkerElsewhere("old", _LEFT_PAUSED)),
        _found(_LEFT_PAUSED) | {IsRunning("old", "dropped"): None},
        {"connector": "other"},
    ),
    "the marker of a running connector is ignored": Row(
        _NEW,
        _settles(),
        _found(_LEFT) | {IsRunning("old", "dropped"): True},
        {"connector": "other"},
    ),
    "a stopped connector's marker supplies a position, even beside a running one's": Row(
        _NEW,
        ([_ADOPTS, _GO_BACK], ReadAgain()),
        _found(_LEFT_PAUSED, live=replace(_LEFT, position=at(7)))
        | {IsRunning("old", "dropped"): False, IsRunning("live", "dropped"): True, **history(5)},
        {"connector": "other"},
    ),
    "a stopped connector's position that has left the oplog is a loss": Row(
        _NEW,
        _settles(ReportGap(token(5), token(8))),
        _found(_LEFT) | {IsRunning("old", "dropped"): False, **history(5, loss=LOST)},
        {"connector": "other"},
    ),
    "only the latest marker elsewhere applies": Row(
        _NEW, _settles(), _found(_LEFT_PAUSED, later=replace(_LEFT, position=at(9))), _SAME_NAME
    ),
    "a marker of the same checkpoints isn't reported": Row(
        _NEW, _settles(), _found(marker_at(at(5)))
    ),
}

# An interrupted move has left `_NEW`, and the collection has run in the stream "old" since.
_RETURNED = marker_at(at(5), **_SAME_NAME)
_RETURNED_AT_3 = _others(_in("old", at(3)))

_REPEATED_MOVES = {
    "a repeated move reports the changes that it skips after the previous stream's marker": Row(
        _NEW,
        _settles(ReportMarkerElsewhere("old", Marker(position=at(5)))),
        _RETURNED_AT_3 | _found(_RETURNED) | _HAS_5,
        _SAME_NAME,
    ),
    "a repeated move skips nothing if the previous stream's checkpoint has caught up": Row(
        _NEW, _settles(), _others(_in("old", at(8))) | _found(_RETURNED), _SAME_NAME
    ),
    "a retired marker in the previous stream isn't reported as a repeated move": Row(
        _NEW, _settles(), _RETURNED_AT_3 | _found(replace(_RETURNED, is_retired=True)), _SAME_NAME
    ),
    "another connector that lags behind isn't reported as a repeated move": Row(
        _NEW,
        _settles(),
        _others(_in("old", at(3), connector="other")) | _found(marker_at(at(5), connector="other")),
        _SAME_NAME,
    ),
    "a repeated move suggests no rewind to a position that has left the oplog": Row(
        _NEW, _settles(), _RETURNED_AT_3 | _found(_RETURNED) | history(5, loss=LOST), _SAME_NAME
    ),
}

_RETIREMENTS_HERE, _ALL_RETIREMENTS = RetirementMarkers(False), RetirementMarkers(True)
_RETIRED = marker_at(at(5), checkpoints_id="earlier", is_retired=True)
_BEFORE_RETIREMENT = Stored(None, saved_at(at(3)))

_RETIREMENTS = {
    "a named collection that begins after an unknown retirement may skip changes": Row(
        _NEW,
        _settles(ReportUnknownRetirement(token(5), token(8))),
        {OtherMarkers(): {}, _ALL_RETIREMENTS: [_RETIRED]},
    ),
    "discovery reports that for the collections of globs": Row(
        _NEW, _settles(), {OtherMarkers(): {}, _RETIREMENTS_HERE: [_RETIRED]}, _GLOB
    ),
    "a snapshot leaves no gap after a retirement": Row(
        Stored(None, saved_at(with_snapshot(at(8)), stream_seq=0)),
        _settles(),
        {OtherMarkers(): {}},
    ),
    "another connector's retirement isn't reported": Row(
        _NEW,
        _settles(),
        {OtherMarkers(): {}, _ALL_RETIREMENTS: [replace(_RETIRED, connector="other")]},
        _SAME_NAME,
    ),
    "a collection that continues before an unknown retirement may repeat changes": Row(
        _BEFORE_RETIREMENT,
        _settles(ReportUnknownRetirement(token(5), token(3))),
        {_RETIREMENTS_HERE: [_RETIRED]},
    ),
    "a retirement with the present checkpoints is in the retirement record": Row(
        _BEFORE_RETIREMENT, _settles(), {_RETIREMENTS_HERE: [replace(_RETIRED, checkpoints_id=ID)]}
    ),
    "nothing is repeated after a last event that follows the retirement": Row(
        _BEFORE_RETIREMENT._replace(in_stream=StreamPosition(position=at(6), stream_seq=0)),
        _settles(),
        {_RETIREMENTS_HERE: [_RETIRED]},
    ),
}

_CHECKPOINTS = _NEW_OR_MOVED | _MISSING_CHECKPOINTS | _PAUSES
_ROWS = _CHECKPOINTS | _OTHER_STREAMS | _REPEATED_MOVES | _RETIREMENTS


def _planned(planner, row):
    """Plan a row, by default with no other checkpoints and no markers of retired collections."""
    usual = _others() | {
        _RETIREMENTS_HERE: (),
        _ALL_RETIREMENTS: (),
        LeftCheckpoint("old", "dropped"): None,
    }
    return planned(planner, row, {key: it for key, it in usual.items() if key not in row.answers})


@pytest.mark.parametrize("row", _ROWS.values(), ids=_ROWS)
def test_new_and_moved_collections_get_the_expected_start_position_and_pause_state(row):
    """A moved collection keeps its position and pause state, whereas a new one starts from now.

    A collection "moves" when mnc is reconfigured with another stream or checkpoint collection. Each
    case lists the stored checkpoints and markers, and the startup steps that must result.
    """
    assert _planned(plan_relocation, row) == (row.plan, list(row.answers))


@pytest.mark.parametrize("row", _CHECKPOINTS.values(), ids=_CHECKPOINTS)
def test_the_same_checkpoint_is_planned_whether_or_not_the_collection_has_an_owner_yet(row):
    """A collection's first checkpoint is the same whether planned before or after its assignment.

    With several mnc instances, the checkpoint is stored before one of them is assigned to publish
    the collection. The start position and pause state must be those that this instance would
    choose.
    """
    assert _planned(plan_checkpoint, row) == (row.plan, list(row.answers))


def test_checkpoint_planning_ignores_snapshot_requests_and_markers_in_other_streams():
    """Planning a first checkpoint neither starts a requested snapshot nor searches other streams.

    With several mnc instances, the checkpoint is stored before one of them is assigned to publish
    the collection. Both steps are left to that instance, which alone may write markers.
    """
    row = Row(_NEW._replace(requests=Requests(snapshot=SnapshotRequest(100))), _settles())
    assert _planned(plan_checkpoint, row) == (row.plan, [])


def test_the_doctest_of_the_relocation_package_passes():
    """The example in the docstring of `mnc.position.relocation` produces the output shown there."""
    results = doctest.testmod(mnc.position.relocation)
    assert results.attempted > results.failed == 0
