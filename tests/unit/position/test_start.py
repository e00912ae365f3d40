"""Every row of `plan_start`: what is stored, what the servers answer, and the resulting plan."""

import doctest
from dataclasses import replace
from typing import NamedTuple

import pytest
from tests.fakes.values import NAMESPACE, token

import mnc.position
from mnc.errors import (
    ChangeUnreadableError,
    CheckpointUnavailableError,
    EventTooLargeError,
    ForeignPositionError,
    MncError,
    NotOwnerError,
    PositionLostError,
    RewindLostError,
    SinkRefusedError,
)
from mnc.model import UNKNOWN_QUERY, ResumeToken, Rewind, Snapshot
from mnc.position.legacy import CheckpointWithoutRecord
from mnc.position.model import (
    BucketGeneration,
    InheritedRewind,
    LaneProgress,
    LowerBound,
    Marker,
    PartialSnapshot,
    Position,
    SavedCheckpoint,
    StreamPosition,
)
from mnc.position.pauses import Adoption, PauseElsewhere
from mnc.position.plan import (
    ConfirmNoInterruption,
    ConfirmNoLaterEvent,
    ConfirmNotReleased,
    CreateCheckpoint,
    FinishRequests,
    PlanAgain,
    ReadAgain,
    RememberSnapshots,
    ReportAdoption,
    ReportGap,
    ReportLostRewind,
    ReportLostSnapshot,
    ReportMarkerElsewhere,
    ReportRenewal,
    ResetCheckpoint,
    Run,
    SaveCheckpoint,
    StartOver,
    StayPaused,
    SuspectDataLoss,
    WriteMarker,
)
from mnc.position.questions import (
    CheckpointsId,
    CurrentToken,
    EventLoss,
    HistoryLoss,
    LastStreamSeq,
    MarkersElsewhere,
    NextChangeLoss,
    PositionElsewhere,
    Question,
    RandomId,
    SearchedUntil,
    StreamHasRemoved,
    StreamReachesBack,
)
from mnc.position.release import ReleaseRecord
from mnc.position.requests import Requests, RewindRequest, SnapshotRequest
from mnc.position.start import Policy, Stored, plan_checkpoint, plan_start

_ID, _FENCE = "ours", 40
_NOW = ResumeToken.before(1_700_000_099)
_LOST = PositionLostError("lost")
_GENERATION = BucketGeneration("digest", 12, "old")


def _at(number, **fields):
    return Position(token=token(number), **fields)


def _marker(position, **fields):
    usual = {"database": NAMESPACE.database, "checkpoints_id": _ID}
    return Marker(position=position, **usual | fields)


def _stream(position, **fields):
    return StreamPosition.at(_marker(position, **fields), _FENCE)


def _progress(position, stream_seq=0, generation=None):
    return LaneProgress(position=position, stream_seq=stream_seq, generation=generation)


def _saved(position, *, first=1, **fields):
    usual = {"stream_seq": 30, "checkpoints_id": _ID, "first": _progress(_at(first))}
    return SavedCheckpoint(position=position, **usual | fields)


def _history(number, *, loss=None, event_loss=None):
    """Return the answers about whether MongoDB can continue after event `number`."""
    answers = {HistoryLoss(token(number).cluster_time): loss}
    return answers if loss else answers | {EventLoss(token(number)): event_loss}


def _with_snapshot(position, **fields):
    return position.begin(Snapshot(position.token, **fields))


def _partial(number, request, where):
    return PartialSnapshot(Snapshot(token(number)).token, request, where)


# --- the plans that many rows share, each as steps and outcome -----------------------------------


def _creates(position, *reports, is_paused=False, generation=None):
    first = _progress(position, generation=generation)
    return [*reports, CreateCheckpoint(first, Adoption() if is_paused else None)], PlanAgain()


def _continues(position, *steps, **fields):
    return [ConfirmNoInterruption(), *steps], Run(_marker(position, **fields))


def _marks(position, *steps, fence=_FENCE, is_first=False, **fields):
    write = WriteMarker(_marker(position, **fields), fence, is_first)
    return _continues(position, write, *steps, **fields)


def _moves(position, *reports, answered=None):
    steps, run = _marks(
        position,
        ConfirmNoLaterEvent(position.token),
        SaveCheckpoint(_marker(position)),
        *([FinishRequests(answered)] if answered else []),
    )
    return [*reports, *steps], run


def _resets(checkpoint, position, *reports, fence=_FENCE, is_first=False, generation=None):
    reset = ResetCheckpoint(_progress(position, fence, generation), checkpoint, is_first)
    return [SuspectDataLoss(), *reports, reset], ReadAgain()


def _pauses(position, **fields):
    write = WriteMarker(_marker(position, is_paused=True, **fields), _FENCE)
    return [write, _CONFIRM_PAUSE], StayPaused()


class _Row(NamedTuple):
    stored: Stored
    plan: tuple
    """The steps and the outcome. An error is given by its type."""
    answers: dict = {}  # noqa: RUF012 - never changed
    """Exactly the questions that are asked, in order. By default, `_HAS_REMOVED` is False."""
    policy: dict = {}  # noqa: RUF012 - never changed


_CONFIRM_PAUSE = FinishRequests(Requests(pause="pause"))
_HAS_REMOVED = StreamHasRemoved(30, 1_700_000_000)
_QUIET = _at(5).advance(token(9))
_RELEASE = ReleaseRecord(token=token(7), included=(".*",), excluded=(), kept=frozenset())
_GLOB = {"searched_in": NAMESPACE.database}
_BUCKET = {"bucket_digest": "digest"}
_NEW_GENERATION = {LastStreamSeq(): 77, RandomId(): "new"}
_SNAPSHOT = Requests(snapshot=SnapshotRequest(100))
_REWIND = Requests(rewind=RewindRequest(100, token(2).cluster_time))
_REWINDING = _at(5).begin(Rewind(token(5), token(3), events=2))
_COPYING = _with_snapshot(_at(5), documents=3, after="key", request=100)
_PARTIAL = _with_snapshot(_at(5), where=UNKNOWN_QUERY, request=100)
_WITH_QUERY = _with_snapshot(_at(5), where="{}", request=100)
_RENEWED = replace(_at(5).advance(_NOW), last_event=None)
_PAUSED_BY_OTHERS = _stream(_at(5), is_paused=True, pause_changed_at=200, checkpoints_id="another")
_REQUESTED_REWIND = _at(5).begin(Rewind(token(5), token(3), events=2, request=100))
_AFTER_INHERITED_REWIND = _stream(
    _at(5), checkpoints_id="another", inherited_rewind=InheritedRewind(_ID, 100)
)
_BOTH_AT_5 = Stored(_stream(_at(5)), _saved(_at(5)))
_AT_5_MS = token(5).cluster_time.seconds * 1000
_RETURNING = _BOTH_AT_5._replace(pause_elsewhere=PauseElsewhere("payments", _AT_5_MS))

_FIRST_CHECKPOINT = {
    "a new collection begins now": _Row(
        Stored(),
        _creates(Position(token=_NOW, epoch=3)),
        {PositionElsewhere(None): None, SearchedUntil(): None, CurrentToken(): _NOW},
        {"epoch": 3},
    ),
    "a new collection begins with a snapshot": _Row(
        Stored(),
        _creates(_with_snapshot(Position(token=_NOW))),
        {CurrentToken(): _NOW},
        {"takes_snapshots": True},
    ),
    "a moved collection continues from its other stream": _Row(
        Stored(),
        _creates(_at(5)),
        {PositionElsewhere(None): _at(5, epoch=7), HistoryLoss(token(5).cluster_time): None},
    ),
    "a moved collection leaves its backfill behind": _Row(
        Stored(),
        _creates(_at(5)),
        {PositionElsewhere(None): _COPYING, HistoryLoss(token(5).cluster_time): None},
    ),
    "its quiet interval never begins after its position": _Row(
        Stored(),
        _creates(_at(5)),
        {
            PositionElsewhere(None): replace(_COPYING, quiet_since=None),
            HistoryLoss(token(5).cluster_time): None,
        },
    ),
    "a moved collection whose position is lost reports the gap": _Row(
        Stored(),
        _creates(Position(token=_NOW), ReportGap(token(5), _NOW)),
        {PositionElsewhere(None): _at(5), **_history(5, loss=_LOST), CurrentToken(): _NOW},
    ),
    "after all checkpoints were dropped, the marker applies": _Row(
        Stored(_stream(_at(5), generation=_GENERATION)),
        _creates(_at(5), generation=_GENERATION),
        {CheckpointsId(): None},
    ),
    "a pause survives dropped checkpoints": _Row(
        Stored(_stream(_at(5), is_paused=True)),
        _creates(_at(5), is_paused=True),
        {CheckpointsId(): "another"},
    ),
    "a partial snapshot ends if its query was dropped": _Row(
        Stored(_stream(_PARTIAL)), _creates(_PARTIAL.end_backfill()), {CheckpointsId(): None}
    ),
    "a deleted checkpoint forgets the collection and its pause": _Row(
        Stored(_stream(_at(5), is_paused=True)),
        _creates(Position(token=_NOW)),
        {
            CheckpointsId(): _ID,
            EventLoss(token(5)): None,
            PositionElsewhere(token(5)): None,
            CurrentToken(): _NOW,
        },
    ),
    "a restored MongoDB doesn't forget the collection": _Row(
        Stored(_stream(_at(5))),
        _creates(_at(5)),
        {CheckpointsId(): _ID, EventLoss(token(5)): _LOST},
    ),
    "another database's marker isn't the first position": _Row(
        Stored(_stream(_at(5), database="north")),
        _creates(Position(token=_NOW)),
        {PositionElsewhere(None): None, SearchedUntil(): None, CurrentToken(): _NOW},
    ),
    "a name in place of a glob continues where discovery was": _Row(
        Stored(),
        _creates(_at(5)),
        {
            PositionElsewhere(None): None,
            SearchedUntil(): _at(5),
            HistoryLoss(token(5).cluster_time): None,
        },
    ),
    "a resume from before another checkpoint collection's pause is replaced": _Row(
        Stored(_PAUSED_BY_OTHERS, _saved(_at(4)), Requests(pause="resume", pause_changed_at=100)),
        ([CreateCheckpoint(_progress(_at(4)), Adoption(100))], PlanAgain()),
    ),
    "a pause replaces an earlier resume that has been carried out": _Row(
        Stored(_PAUSED_BY_OTHERS, _saved(_at(4)), Requests(pause_changed_at=100)),
        ([CreateCheckpoint(_progress(_at(4)), Adoption(100))], PlanAgain()),
    ),
    "a collection that returns to its stream keeps its pause": _Row(
        _RETURNING._replace(requests=Requests(pause_changed_at=100)),
        ([CreateCheckpoint(_progress(_at(5)), Adoption(100, "payments"))], PlanAgain()),
    ),
    "a moved collection gets its pause with its first checkpoint": _Row(
        Stored(pause_elsewhere=PauseElsewhere("old", 0)),
        ([CreateCheckpoint(_progress(_at(5)), Adoption(None, "old"))], PlanAgain()),
        {PositionElsewhere(None): _at(5), HistoryLoss(token(5).cluster_time): None},
    ),
    "a checkpoint that discovery has created gets that pause at the first start": _Row(
        Stored(None, _saved(_at(8), first=8), pause_elsewhere=PauseElsewhere("old", 0)),
        ([CreateCheckpoint(_progress(_at(8)), Adoption(None, "old"))], PlanAgain()),
    ),
    "a checkpoint collection without an id gets one": _Row(
        Stored(None, _saved(_at(5), checkpoints_id=None)), _creates(_at(5))
    ),
    "a pause from another checkpoint collection is adopted": _Row(
        Stored(_stream(_at(5), is_paused=True, checkpoints_id="another"), _saved(_at(4))),
        _creates(_at(4), is_paused=True),
    ),
    "an obsolete checkpoint starts no lane": _Row(
        _BOTH_AT_5._replace(release=_RELEASE), ([], CheckpointUnavailableError), policy=_GLOB
    ),
    "a released collection gets no checkpoint": _Row(
        Stored(release=_RELEASE), ([], CheckpointUnavailableError), policy=_GLOB
    ),
}

_RESTARTS = {
    "a restart that changes nothing writes nothing": _Row(_BOTH_AT_5, _continues(_at(5))),
    "after a crash before the checkpoint, the marker applies": _Row(
        Stored(_stream(_at(5)), _saved(_at(2))), _continues(_at(5))
    ),
    "a quiet interval is skipped": _Row(
        Stored(_stream(_at(5)), _saved(_QUIET)), _continues(_QUIET)
    ),
    "events after the marker get their marker": _Row(
        Stored(replace(_stream(_at(3)), position=_at(5)), _saved(_at(3))), _marks(_at(5))
    ),
    "the first marker follows the first checkpoint": _Row(
        Stored(None, _saved(_at(1), stream_seq=0)),
        _marks(_at(1), fence=0, is_first=True),
        {MarkersElsewhere(): {}},
    ),
    "a purged stream continues at the checkpoint": _Row(
        Stored(None, _saved(_at(5))),
        _marks(_at(5), fence=0),
        {StreamReachesBack(1_700_000_000): False},
    ),
    "a work queue continues at the checkpoint, not at a leftover event": _Row(
        Stored(LowerBound(position=_at(3), stream_seq=0), _saved(_at(5))),
        _marks(_at(5), fence=0),
    ),
    "a forgotten collection ignores its old marker": _Row(
        Stored(_stream(_at(3)), _saved(_at(8), first=8)), _marks(_at(8))
    ),
    "a renamed collection gets a snapshot": _Row(
        Stored(replace(_stream(_at(5)), former_name="test.users"), _saved(_at(5))),
        _marks(_with_snapshot(_at(5))),
        policy={"takes_snapshots": True},
    ),
    "a renamed collection without snapshots only gets a marker": _Row(
        Stored(replace(_stream(_at(5)), former_name="test.users"), _saved(_at(5))), _marks(_at(5))
    ),
}

_OWNERS = {
    "a new owner fences out the previous one": _Row(
        Stored(_stream(_at(5, epoch=2)), _saved(_at(5))),
        _marks(_at(5, epoch=3)),
        policy={"epoch": 3},
    ),
    "a stale owner writes nothing": _Row(
        Stored(_stream(_at(5, epoch=4)), _saved(_at(5))), ([], NotOwnerError), policy={"epoch": 3}
    ),
    "a stale owner's quiet interval doesn't hide its successor's epoch": _Row(
        Stored(_stream(_at(5, epoch=4)), _saved(replace(_QUIET, epoch=3))),
        ([], NotOwnerError),
        policy={"epoch": 3},
    ),
    "a single instance takes over from a cluster": _Row(
        Stored(_stream(_at(5, epoch=4)), _saved(_at(5))), _marks(_at(5))
    ),
    "another database's marker is left alone": _Row(
        Stored(_stream(_at(5), database="north"), _saved(_at(5))), ([], SinkRefusedError)
    ),
    "another MongoDB's marker is left alone": _Row(
        Stored(_stream(_at(5), checkpoints_id="another"), _saved(_at(2))),
        ([], SinkRefusedError),
        _history(5, event_loss=_LOST),
        {"lost_history": "when_needed"},
    ),
    "MONGO_ON_HISTORY_LOST takes over another MongoDB's marker": _Row(
        Stored(_stream(_at(5), checkpoints_id="another"), _saved(_at(2))),
        _marks(_at(5)),
        policy={"lost_history": "now"},
    ),
    "a marker from before dropped checkpoints gets their new id": _Row(
        Stored(_stream(_at(5), checkpoints_id="dropped"), _saved(_at(2))),
        _marks(_at(5)),
        _history(5),
    ),
}

_EMPTY_AT_8 = replace(
    _saved(_at(8), stream_seq=0, found_after=token(7)),
    first=replace(_progress(_at(8)), is_empty=True),
)

_RELEASES = {
    "the first marker of a collection that was created says that it began empty": _Row(
        Stored(None, _EMPTY_AT_8), _marks(_at(8), fence=0, is_first=True, began_empty=True)
    ),
    "a first marker at a later position doesn't, since the stream lacks the first events": _Row(
        Stored(None, replace(_EMPTY_AT_8, position=_at(9))), _marks(_at(9), fence=0, is_first=True)
    ),
    "nor does a later marker, since an earlier collection may have had the name": _Row(
        Stored(_stream(_at(3), is_released=True, checkpoints_id="old"), _EMPTY_AT_8), _marks(_at(8))
    ),
    "a later marker repeats that the collection began empty": _Row(
        Stored(_stream(_at(9), began_empty=True, connector="other"), _EMPTY_AT_8),
        _marks(_at(9), began_empty=True),
    ),
    "a first marker is followed by another look at the release record": _Row(
        Stored(None, _saved(_at(8), first=8, stream_seq=0, found_after=token(7)), release=_RELEASE),
        _marks(_at(8), ConfirmNotReleased(token(7)), fence=0, is_first=True),
        policy=_GLOB,
    ),
    "a recreated collection ignores the released marker": _Row(
        Stored(_stream(_at(3), is_released=True, checkpoints_id="old"), _saved(_at(8), first=8)),
        _marks(_at(8)),
        policy=_GLOB,
    ),
    "a recreated collection ignores the last event of its predecessor": _Row(
        Stored(StreamPosition(position=_at(3), stream_seq=0), _saved(_at(8), first=8)),
        _marks(_at(8), ConfirmNotReleased(None), fence=0),
        policy=_GLOB,
    ),
    "so it does in a stream without markers": _Row(
        Stored(
            StreamPosition(position=_at(3), stream_seq=_FENCE),
            _saved(_at(8), first=8, found_after=token(7)),
        ),
        _marks(_at(8)),
        policy=_GLOB,
    ),
    "a collection that the record keeps continues": _Row(
        _BOTH_AT_5._replace(release=replace(_RELEASE, kept=frozenset({"users"}))),
        _continues(_at(5)),
        policy=_GLOB,
    ),
}

_REWOUND = replace(_saved(_at(8)), rewound=_REWINDING.token)
_COPIED_LATER = _saved(_at(9), copied=_with_snapshot(_at(8)).token)
_SAVED_IN_LATER_REWIND = _saved(_at(8).begin(Rewind(token(8), token(3), events=2)))


def _relinks(position, fence, event_seq):
    write = WriteMarker(_marker(position), fence, removed_event_seq=event_seq)
    return _continues(position, write)


_RETENTION = {
    "an evicted marker is written again, with the link that the checkpoint has": _Row(
        Stored(None, _saved(_at(5), last_event_seq=29)),
        _relinks(_at(5), fence=0, event_seq=29),
        {_HAS_REMOVED: True},
    ),
    "a replaced stream gets no link to the numbers of its predecessor": _Row(
        Stored(None, _saved(_at(5), last_event_seq=29)),
        _marks(_at(5), fence=0),
        {_HAS_REMOVED: False, StreamReachesBack(1_700_000_000): False},
    ),
    "a marker that has outlived later markers moves nothing back": _Row(
        Stored(replace(_stream(_at(3)), stream_seq=7), _saved(_at(5), last_event_seq=29)),
        _relinks(_at(5), fence=7, event_seq=29),
        {_HAS_REMOVED: True},
    ),
    "events that have expired before they got a marker aren't published again": _Row(
        Stored(replace(_stream(_at(3)), stream_seq=30), _saved(_at(5), last_event_seq=33)),
        _relinks(_at(5), fence=30, event_seq=33),
        {StreamHasRemoved(33, None): True},
    ),
    "their expiry doesn't have to wait for that of a marker that lacks them": _Row(
        Stored(replace(_stream(_at(3)), stream_seq=30), _saved(_at(5), last_event_seq=22)),
        _relinks(_at(5), fence=30, event_seq=22),
        {StreamHasRemoved(22, None): True},
    ),
}

_DATA_LOSS = {
    "the removal of a marker doesn't explain the loss of the events after it": _Row(
        Stored(None, _saved(_at(5), last_event_seq=33)),
        _resets(_saved(_at(5), last_event_seq=33), _at(1), fence=0),
        {StreamHasRemoved(33, 1_700_000_000): False, StreamReachesBack(1_700_000_000): True},
    ),
    "a restored stream moves the checkpoint back": _Row(
        Stored(_stream(_at(3)), _saved(_QUIET)), _resets(_saved(_QUIET), _at(3))
    ),
    "a backup from before the collection leads back to its first position": _Row(
        Stored(None, _saved(_at(5))),
        _resets(_saved(_at(5)), _at(1), fence=0),
        {StreamReachesBack(1_700_000_000): True},
    ),
    "a lost snapshot is taken again": _Row(
        Stored(_stream(_at(3)), _saved(_at(9), copied=_COPYING.token)),
        _resets(_saved(_at(9), copied=_COPYING.token), _with_snapshot(_at(3))),
    ),
    "a snapshot in progress begins again": _Row(
        Stored(_stream(_at(3)), _saved(_WITH_QUERY)),
        _resets(
            _saved(_WITH_QUERY),
            _with_snapshot(_at(3), where="{}", request=100),
            RememberSnapshots((_partial(3, 100, "{}"),)),
        ),
    ),
    "a lost rewind is reported": _Row(
        Stored(_stream(_at(3)), _saved(_REWINDING)),
        _resets(_saved(_REWINDING), _at(3), ReportLostRewind(RewindLostError)),
    ),
    "a lost rewind is also reported after it has completed": _Row(
        Stored(_stream(_at(3)), _REWOUND),
        _resets(_REWOUND, _at(3), ReportLostRewind(RewindLostError)),
    ),
    "unless another rewind is requested, which would seem to have failed": _Row(
        Stored(_stream(_at(3)), _REWOUND, _REWIND), _resets(_REWOUND, _at(3))
    ),
    "a lost rewind is reported if the stream is back within a snapshot": _Row(
        Stored(_stream(_COPYING), _SAVED_IN_LATER_REWIND),
        _resets(_SAVED_IN_LATER_REWIND, _COPYING, ReportLostRewind(RewindLostError)),
    ),
    "a lost rewind is reported if the stream is back within an earlier rewind": _Row(
        Stored(_stream(_REWINDING), _SAVED_IN_LATER_REWIND),
        _resets(_SAVED_IN_LATER_REWIND, _REWINDING, ReportLostRewind(RewindLostError)),
    ),
    "a rewind whose end was lost continues without a report": _Row(
        Stored(_stream(_REWINDING), _REWOUND), _resets(_REWOUND, _REWINDING)
    ),
    "a rewind is reported if a lost snapshot takes its place": _Row(
        Stored(_stream(_REWINDING), _COPIED_LATER, Requests(pause="pause")),
        (
            [
                *_resets(_COPIED_LATER, _with_snapshot(_REWINDING.end_backfill()))[0],
                ReportLostRewind(RewindLostError),
                *_pauses(_with_snapshot(_REWINDING.end_backfill()))[0],
            ],
            StayPaused(),
        ),
    ),
    "a previous owner resets the checkpoint, but doesn't take over": _Row(
        Stored(_stream(_at(3, epoch=4)), _saved(_at(5))),
        (_resets(_saved(_at(5)), _at(3, epoch=4))[0], NotOwnerError),
        policy={"epoch": 3},
    ),
    "a checkpoint that was created too late begins at the marker": _Row(
        Stored(_stream(_at(3), checkpoints_id="dropped"), _saved(_at(8), first=8)),
        _resets(_saved(_at(8), first=8), _at(3), is_first=True),
        _history(3),
    ),
    "a pause doesn't delay the reset": _Row(
        Stored(_stream(_at(3)), _saved(_at(5)), Requests(pause="pause")),
        ([*_resets(_saved(_at(5)), _at(3))[0], *_pauses(_at(3))[0]], StayPaused()),
    ),
}

_X, _Y = '{"x":1}', '{"y":1}'
_AFTER_TWO = _saved(_at(9), partial_snapshots=(_partial(4, 100, _X), _partial(6, 101, _Y)))
_AFTER_UNKNOWN = _saved(_at(9), partial_snapshots=(_partial(4, 100, UNKNOWN_QUERY),))
_WITHIN_FIRST = _with_snapshot(_at(4), documents=1, where=UNKNOWN_QUERY, request=100)
_EITHER = '{"$or":[{"x":1},{"y":1}]}'
_ONLY_FIRST = _AFTER_TWO.partial_snapshots[:1]

_PARTIAL_SNAPSHOTS = {
    "a query is remembered before its request is removed": _Row(
        _BOTH_AT_5._replace(requests=Requests(snapshot=SnapshotRequest(100, "{}"))),
        _marks(
            _WITH_QUERY,
            ConfirmNoLaterEvent(_WITH_QUERY.token),
            SaveCheckpoint(_marker(_WITH_QUERY)),
            RememberSnapshots((_partial(5, 100, "{}"),)),
            FinishRequests(Requests(snapshot=SnapshotRequest(100, "{}"))),
        ),
    ),
    "only the lost query is repeated": _Row(
        Stored(_stream(_at(5)), _AFTER_TWO),
        _resets(
            _AFTER_TWO,
            _with_snapshot(_at(5), where=_Y, request=101),
            RememberSnapshots((*_ONLY_FIRST, _partial(5, 101, _Y))),
        ),
    ),
    "two lost queries become one snapshot": _Row(
        Stored(_stream(_at(3)), _AFTER_TWO),
        _resets(
            _AFTER_TWO,
            _with_snapshot(_at(3), where=_EITHER, request=101),
            RememberSnapshots((_partial(3, 101, _EITHER),)),
        ),
    ),
    "a snapshot whose end was lost continues with its query": _Row(
        Stored(_stream(_WITHIN_FIRST), replace(_AFTER_TWO, partial_snapshots=_ONLY_FIRST)),
        _resets(
            replace(_AFTER_TWO, partial_snapshots=_ONLY_FIRST),
            _with_snapshot(_at(4), documents=1, where=_X, request=100),
        ),
    ),
    "a lost query that the checkpoint had no room for is reported": _Row(
        Stored(_stream(_at(3)), _AFTER_UNKNOWN),
        _resets(_AFTER_UNKNOWN, _at(3), ReportLostSnapshot(token(3)), RememberSnapshots(())),
    ),
}

_NEW = Stored(None, _saved(_at(8), first=8, stream_seq=0))
_SAME_NAME = {"connector": "connector"}
_LEFT = _marker(_at(5), checkpoints_id="dropped", **_SAME_NAME)
_LEFT_PAUSED = replace(_LEFT, is_paused=True, pause_changed_at=200)
_PAUSED_LATER = replace(_LEFT_PAUSED, pause_changed_at=_AT_5_MS + 1)
_GO_BACK = ResetCheckpoint(_progress(_at(5)), _NEW.checkpoint, True)
_ADOPTS = ReportAdoption("old", _LEFT_PAUSED)


def _begins_anew(*reports, connector="connector"):
    steps, run = _marks(_at(8), fence=0, is_first=True, connector=connector)
    return [*reports, *steps], run


def _found(old, **others):
    """Return the answers for a marker in the stream "old", which no checkpoint supersedes."""
    return {MarkersElsewhere(): {"old": old, **others}, PositionElsewhere(old.position.token): None}


_OTHER_STREAMS = {
    "a collection that has moved without its checkpoints continues at its marker": _Row(
        _NEW,
        ([ReportAdoption("old", _LEFT), _GO_BACK], ReadAgain()),
        {**_found(_LEFT), **_history(5)},
        _SAME_NAME,
    ),
    "a later marker of another connector doesn't hide that marker": _Row(
        _NEW,
        ([ReportAdoption("old", _LEFT), _GO_BACK], ReadAgain()),
        {**_found(_LEFT, reports=_marker(_at(7))), **_history(5)},
        _SAME_NAME,
    ),
    "a marker that has left the oplog is a gap": _Row(
        _NEW,
        _begins_anew(ReportGap(token(5), token(8))),
        {**_found(_LEFT), **_history(5, loss=_LOST)},
        _SAME_NAME,
    ),
    "a later checkpoint for a third stream supersedes that marker": _Row(
        _NEW,
        _begins_anew(),
        {MarkersElsewhere(): {"old": _LEFT_PAUSED}, PositionElsewhere(token(5)): _at(8)},
        _SAME_NAME,
    ),
    "a collection that was forgotten since doesn't go back to that marker": _Row(
        Stored(None, _saved(_QUIET, first=9, stream_seq=0)),
        _marks(_QUIET, fence=0, is_first=True, **_SAME_NAME),
        _found(_LEFT),
        _SAME_NAME,
    ),
    "a pause before the collection has caught up in another stream is adopted": _Row(
        Stored(_stream(_at(7), checkpoints_id="dropped"), _saved(_at(7), first=7, stream_seq=0)),
        _creates(_at(7), ReportAdoption("old", _PAUSED_LATER), is_paused=True),
        {**_history(7), **_found(_PAUSED_LATER), **_history(5)},
        _SAME_NAME,
    ),
    "a pause in another stream isn't adopted after a resume in this stream": _Row(
        Stored(
            _stream(_at(5), checkpoints_id="dropped", pause_changed_at=_AT_5_MS + 2),
            _saved(_at(5), first=5, stream_seq=0),
        ),
        _marks(_at(5), pause_changed_at=_AT_5_MS + 2, **_SAME_NAME),
        {**_history(5), MarkersElsewhere(): {"old": _PAUSED_LATER}},
        _SAME_NAME,
    ),
    "a collection that was released since doesn't go back to that marker": _Row(
        Stored(None, replace(_NEW.checkpoint, found_after=token(7))), _begins_anew(), {}, _SAME_NAME
    ),
    "a pause and its changes survive a move whose checkpoints are dropped": _Row(
        _NEW,
        _creates(_at(5), _ADOPTS, _GO_BACK, is_paused=True),
        {**_found(_LEFT_PAUSED), **_history(5)},
        _SAME_NAME,
    ),
    "the changes also survive a resume that precedes the pause's adoption": _Row(
        _NEW._replace(requests=Requests(pause_changed_at=300)),
        ([_ADOPTS, _GO_BACK], ReadAgain()),
        {**_found(_LEFT_PAUSED), **_history(5)},
        _SAME_NAME,
    ),
    "the changes also survive a second pause that precedes the adoption": _Row(
        _NEW._replace(requests=Requests(pause="pause", pause_changed_at=300)),
        ([_ADOPTS, _GO_BACK], ReadAgain()),
        {**_found(_LEFT_PAUSED), **_history(5)},
        _SAME_NAME,
    ),
    "after that resume, nothing is left to adopt or to report": _Row(
        Stored(None, _saved(_at(5), first=5, stream_seq=0), Requests(pause_changed_at=300)),
        _marks(_at(5), fence=0, is_first=True, pause_changed_at=300, **_SAME_NAME),
        _found(_LEFT_PAUSED),
        _SAME_NAME,
    ),
    "a resume takes precedence over an earlier pause in another stream": _Row(
        _RETURNING._replace(requests=Requests(pause_changed_at=_AT_5_MS + 1)),
        _marks(_at(5), pause_changed_at=_AT_5_MS + 1),
    ),
    "a pause in another stream is ignored if this stream has advanced since": _Row(
        _RETURNING._replace(pause_elsewhere=PauseElsewhere("payments", _AT_5_MS - 1)),
        _continues(_at(5)),
    ),
    "a pause survives the loss of its position in the oplog": _Row(
        _NEW,
        _creates(_at(8), _ADOPTS, is_paused=True),
        {**_found(_LEFT_PAUSED), **_history(5, loss=_LOST)},
        _SAME_NAME,
    ),
    "a gap since the other stream is reported with the first marker, even a paused one": _Row(
        _NEW._replace(requests=Requests(pause="pause")),
        (
            [
                ReportGap(token(5), token(8)),
                WriteMarker(_marker(_at(8), is_paused=True, **_SAME_NAME), 0, is_first=True),
                _CONFIRM_PAUSE,
            ],
            StayPaused(),
        ),
        {**_found(_LEFT_PAUSED), **_history(5, loss=_LOST)},
        _SAME_NAME,
    ),
    "the pause of another MongoDB isn't adopted": _Row(
        _NEW,
        _begins_anew(ReportMarkerElsewhere("old", _LEFT_PAUSED)),
        {**_found(_LEFT_PAUSED), **_history(5, event_loss=_LOST)},
        _SAME_NAME,
    ),
    "the marker of a connector with another name is only reported": _Row(
        _NEW,
        _begins_anew(ReportMarkerElsewhere("old", _LEFT_PAUSED), connector="other"),
        _found(_LEFT_PAUSED),
        {"connector": "other"},
    ),
    "only the latest marker elsewhere applies": _Row(
        _NEW,
        _begins_anew(),
        {
            MarkersElsewhere(): {"old": _LEFT_PAUSED, "later": replace(_LEFT, position=_at(9))},
            PositionElsewhere(token(9)): None,
        },
        _SAME_NAME,
    ),
    "a marker of the same checkpoints isn't reported": _Row(
        _NEW, _begins_anew(connector=None), {MarkersElsewhere(): {"old": _marker(_at(5))}}
    ),
}

_REQUESTS = {
    "the marker says when and by which connector it was paused": _Row(
        _BOTH_AT_5._replace(requests=Requests(pause="pause", pause_changed_at=300)),
        _pauses(_at(5), pause_changed_at=300, **_SAME_NAME),
        policy=_SAME_NAME,
    ),
    "a repeated pause renews the marker's time": _Row(
        Stored(
            _stream(_at(5), is_paused=True, pause_changed_at=200),
            _saved(_at(5)),
            Requests(pause="paused", pause_changed_at=300),
        ),
        _pauses(_at(5), pause_changed_at=300),
    ),
    "an adopted pause gets a marker of its own": _Row(
        Stored(_PAUSED_BY_OTHERS, _saved(_at(5)), Requests(pause="pause", pause_changed_at=300)),
        _pauses(_at(5), pause_changed_at=300),
        _history(5),
    ),
    "a resume after another checkpoint collection's pause applies": _Row(
        Stored(_PAUSED_BY_OTHERS, _saved(_at(5)), Requests(pause="resume", pause_changed_at=300)),
        _marks(
            _at(5),
            SaveCheckpoint(_marker(_at(5), pause_changed_at=300)),
            FinishRequests(Requests(pause="resume")),
            pause_changed_at=300,
        ),
        _history(5),
    ),
    "a resume also applies if the pause wasn't adopted yet": _Row(
        Stored(_PAUSED_BY_OTHERS, _saved(_at(5)), Requests(pause_changed_at=300)),
        _marks(_at(5), pause_changed_at=300),
        _history(5),
    ),
    "a pause is stored in the marker, and then confirmed": _Row(
        _BOTH_AT_5._replace(requests=Requests(pause="pause")), _pauses(_at(5))
    ),
    "a stored pause is only confirmed": _Row(
        Stored(_stream(_at(5), is_paused=True), _saved(_at(5)), Requests(pause="paused")),
        ([_CONFIRM_PAUSE], StayPaused()),
    ),
    "resuming rewrites the marker before it removes the pause": _Row(
        Stored(_stream(_at(5), is_paused=True), _saved(_at(5)), Requests(pause="resume")),
        _marks(_at(5), SaveCheckpoint(_marker(_at(5))), FinishRequests(Requests(pause="resume"))),
    ),
    "a snapshot is stored before its request is removed": _Row(
        _BOTH_AT_5._replace(requests=_SNAPSHOT),
        _moves(_with_snapshot(_at(5), request=100), answered=_SNAPSHOT),
    ),
    "after a crash, an answered request is only removed": _Row(
        Stored(_stream(_COPYING), _saved(_at(5)), _SNAPSHOT),
        _continues(_COPYING, SaveCheckpoint(_marker(_COPYING)), FinishRequests(_SNAPSHOT)),
    ),
    "a partial snapshot gets its query from the checkpoint": _Row(
        Stored(_stream(_PARTIAL), _saved(_WITH_QUERY)), _continues(_WITH_QUERY)
    ),
    "a rewind begins": _Row(
        _BOTH_AT_5._replace(requests=_REWIND),
        _moves(
            _at(5).begin(Rewind(token(5), ResumeToken.before(1_700_000_000, 2), request=100)),
            answered=_REWIND,
        ),
    ),
    "a rewind from another checkpoint collection is noted in the marker": _Row(
        Stored(_stream(_REQUESTED_REWIND, checkpoints_id="another"), _saved(_at(2))),
        _marks(_REQUESTED_REWIND, inherited_rewind=InheritedRewind("another", 100)),
        _history(5),
    ),
    "back in that checkpoint collection, its request is only removed": _Row(
        Stored(_AFTER_INHERITED_REWIND, _saved(_at(2)), _REWIND),
        ([FinishRequests(_REWIND)], ReadAgain()),
        _history(5),
    ),
    "the note is then removed, so the same rewind can be requested again": _Row(
        Stored(_AFTER_INHERITED_REWIND, _saved(_at(2))), _marks(_at(5)), _history(5)
    ),
    "a rewind waits for a snapshot": _Row(
        Stored(_stream(_COPYING), _saved(_COPYING), _REWIND), _continues(_COPYING)
    ),
    "a snapshot repairs a cancelled rewind": _Row(
        Stored(_stream(_REWINDING), _saved(_REWINDING), Requests(cancel=100)),
        _moves(
            _with_snapshot(_REWINDING.end_backfill(), request=100), answered=Requests(cancel=100)
        ),
    ),
    "a snapshot repairs a rewind that the oplog has lost": _Row(
        Stored(_stream(_REWINDING), _saved(_REWINDING)),
        _moves(_with_snapshot(_REWINDING.end_backfill()), ReportLostRewind(RewindLostError)),
        policy={"after": RewindLostError("lost")},
    ),
    "an outbox gets no such snapshot": _Row(
        Stored(_stream(_REWINDING), _saved(_REWINDING)),
        _moves(
            _with_snapshot(_REWINDING.end_backfill()).end_backfill(),
            ReportLostRewind(RewindLostError),
        ),
        policy={"after": RewindLostError("lost"), "has_versions": False},
    ),
}

_LOST_HISTORY = {
    "a lost position is kept by default": _Row(
        _BOTH_AT_5, _continues(_at(5)), policy={"after": _LOST}
    ),
    "a lost position is reported, and then replaced": _Row(
        _BOTH_AT_5,
        _moves(_RENEWED, ReportRenewal(_at(5), _RENEWED)),
        {**_history(5, loss=_LOST), CurrentToken(): _NOW},
        {"after": _LOST, "lost_history": "now"},
    ),
    "a snapshot follows if the policy says so": _Row(
        _BOTH_AT_5,
        _moves(_with_snapshot(_RENEWED), ReportRenewal(_at(5), _with_snapshot(_RENEWED))),
        {**_history(5, event_loss=_LOST), CurrentToken(): _NOW},
        {"after": _LOST, "lost_history": "snapshot"},
    ),
    **{
        name: _Row(
            Stored(_stream(lost), _saved(lost)),
            _moves(found, ReportRenewal(lost, found)),
            {HistoryLoss(token(5).cluster_time): _LOST, CurrentToken(): _NOW},
            {"after": _LOST, "lost_history": "now"},
        )
        for name, lost, found in (
            (
                "a snapshot in progress reads its remaining documents",
                _COPYING,
                _with_snapshot(_RENEWED, documents=3, after="key", request=100),
            ),
            (
                "a snapshot repairs a rewind in progress",
                _REWINDING,
                _with_snapshot(_RENEWED),
            ),
        )
    },
    "a position that is still in the oplog is kept": _Row(
        _BOTH_AT_5, _continues(_at(5)), _history(5), {"after": _LOST, "lost_history": "now"}
    ),
    "a position in the future is never replaced": _Row(
        _BOTH_AT_5,
        ([], ForeignPositionError),
        {**_history(5, loss=_LOST), CurrentToken(): token(4)},
        {"after": _LOST, "lost_history": "now"},
    ),
    "an unreadable change is skipped": _Row(
        _BOTH_AT_5,
        _moves(_RENEWED, ReportRenewal(_at(5), _RENEWED)),
        {NextChangeLoss(token(5)): _LOST, CurrentToken(): _NOW},
        {"after": ChangeUnreadableError("unreadable"), "lost_history": "now"},
    ),
    "another collection's unreadable change skips nothing": _Row(
        _BOTH_AT_5,
        _continues(_at(5)),
        {NextChangeLoss(token(5)): None},
        {"after": EventTooLargeError("too large"), "lost_history": "now"},
    ),
}

_REBUILT = BucketGeneration("digest", 77, "new")
_RESTORED = _stream(_at(5), generation=_GENERATION)
_AHEAD = _saved(_at(9), generation=_GENERATION)
_RESET = _saved(_at(5), stream_seq=_FENCE, generation=_REBUILT)

_BUCKETS = {
    "a bucket keeps its generation": _Row(
        Stored(_stream(_at(5), generation=_GENERATION), _saved(_at(5))),
        _continues(_at(5), generation=_GENERATION),
        policy=_BUCKET,
    ),
    "without a marker, the checkpoint has the generation": _Row(
        Stored(None, _saved(_at(5), generation=_GENERATION)),
        _marks(_at(5), fence=0, generation=_GENERATION),
        {StreamReachesBack(1_700_000_000): False},
        _BUCKET,
    ),
    "changed settings begin a generation": _Row(
        Stored(_stream(_at(5), generation=_GENERATION), _saved(_at(5))),
        _marks(_at(5), generation=BucketGeneration("changed", 77, "new")),
        _NEW_GENERATION,
        {"bucket_digest": "changed"},
    ),
    "lost messages begin a generation": _Row(
        Stored(_RESTORED, _AHEAD),
        _resets(_AHEAD, _at(5), generation=_REBUILT),
        _NEW_GENERATION,
        _BUCKET,
    ),
    "that generation survives a crash after the reset": _Row(
        Stored(_RESTORED, _RESET), _marks(_at(5), generation=_REBUILT), policy=_BUCKET
    ),
    "that generation survives a renewed fence": _Row(
        Stored(_RESTORED, replace(_RESET, stream_seq=_FENCE - 1)),
        _marks(_at(5), generation=_REBUILT),
        policy=_BUCKET | {"follows_data_loss": True},
    ),
    "that generation survives a pause": _Row(
        Stored(_RESTORED, _RESET, Requests(pause="pause")),
        _pauses(_at(5), generation=_REBUILT),
        policy=_BUCKET,
    ),
    "a lagging checkpoint doesn't bring its generation back": _Row(
        Stored(_stream(_at(5), generation=_REBUILT), _saved(_at(5), generation=_GENERATION)),
        _continues(_at(5), generation=_REBUILT),
        policy=_BUCKET,
    ),
    "a pause keeps the generation": _Row(
        Stored(_stream(_at(5), generation=_GENERATION), _saved(_at(5)), Requests(pause="pause")),
        _pauses(_at(5), generation=_GENERATION),
        policy=_BUCKET,
    ),
    "a removed bucket ends its generation": _Row(
        Stored(_stream(_at(5), generation=_GENERATION), _saved(_at(5))), _marks(_at(5))
    ),
}

_OLD_MARKER = _stream(_at(5), database=None, checkpoints_id=None)

_EARLIER_RELEASES = {
    "a marker without an id gets one": _Row(Stored(_OLD_MARKER, _saved(_at(5))), _marks(_at(5))),
    "its bucket is adopted": _Row(
        Stored(_OLD_MARKER, _saved(_at(5))),
        _marks(_at(5), generation=BucketGeneration("digest", 77, "digest")),
        {LastStreamSeq(): 77},
        _BUCKET,
    ),
    "a pause leaves it without an id": _Row(
        Stored(_OLD_MARKER, _saved(_at(5)), Requests(pause="pause")),
        _pauses(_at(5), checkpoints_id=None),
    ),
    "a checkpoint without a quiet interval applies to the marker that it names": _Row(
        Stored(
            _OLD_MARKER,
            CheckpointWithoutRecord(position=_at(9), stream_seq=_FENCE, checkpoints_id=_ID),
        ),
        _marks(_at(9)),
    ),
}


def _forgets(position, *, fence=_FENCE, **fields):
    marker = _marker(position, **fields)
    write = WriteMarker(marker, fence, is_first=not fence, supersedes_events=True)
    return [ConfirmNoInterruption(), write, StartOver(marker, 100)], ReadAgain()


_FORGET = Requests(forget=100)
_FUTURE = Position(token=ResumeToken.before(1_800_000_000))

_FORGETTING = {
    "a position in the future is forgotten, without asking whose it is": _Row(
        Stored(_stream(_FUTURE, checkpoints_id="other", is_paused=True), _saved(_at(5)), _FORGET),
        _forgets(Position(token=_NOW)),
        {CurrentToken(): _NOW},
    ),
    "a forgotten collection gets a snapshot and a new bucket": _Row(
        Stored(_stream(_REWINDING, generation=_GENERATION), _saved(_REWINDING), _FORGET),
        _forgets(
            _with_snapshot(Position(token=_NOW)), generation=BucketGeneration("digest", 77, "new")
        ),
        {CurrentToken(): _NOW, **_NEW_GENERATION},
        {"takes_snapshots": True, **_BUCKET},
    ),
    "without markers, a forgotten collection skips from its last event": _Row(
        Stored(StreamPosition(position=_at(5), stream_seq=_FENCE), _saved(_at(5)), _FORGET),
        _forgets(Position(token=_NOW, quiet_since=token(5))),
        {CurrentToken(): _NOW},
    ),
    "a forgotten collection doesn't repeat a rewind of another checkpoint collection": _Row(
        Stored(
            _stream(_at(5), inherited_rewind=InheritedRewind("old", 7)), _saved(_at(5)), _FORGET
        ),
        _forgets(Position(token=_NOW), inherited_rewind=InheritedRewind("old", 7)),
        {CurrentToken(): _NOW},
    ),
    "without any message, a forgotten collection skips from its first position": _Row(
        Stored(None, _saved(_at(5), stream_seq=0), _FORGET),
        _forgets(Position(token=_NOW, quiet_since=token(5)), fence=0),
        {CurrentToken(): _NOW},
    ),
    "a previous owner forgets nothing": _Row(
        Stored(_stream(_at(5, epoch=4)), _saved(_at(5)), _FORGET),
        ([], NotOwnerError),
        policy={"epoch": 3},
    ),
}

_ROWS = {
    **_FORGETTING,
    **_FIRST_CHECKPOINT,
    **_RESTARTS,
    **_OWNERS,
    **_RELEASES,
    **_RETENTION,
    **_DATA_LOSS,
    **_PARTIAL_SNAPSHOTS,
    **_OTHER_STREAMS,
    **_REQUESTS,
    **_LOST_HISTORY,
    **_BUCKETS,
    **_EARLIER_RELEASES,
}


def _plan(planner, row):
    """Return the steps and the outcome as in a row, and the questions that were asked."""
    policy, answers = Policy(namespace=NAMESPACE, **row.policy), {}
    usual = {} if _HAS_REMOVED in row.answers else {_HAS_REMOVED: False}
    while isinstance(planned := planner(row.stored, policy, usual | answers), Question):
        answers[planned] = row.answers[planned]
    steps = [
        ReportLostRewind(type(it.error)) if isinstance(it, ReportLostRewind) else it
        for it in planned.steps
    ]
    outcome = planned.outcome
    return (steps, type(outcome) if isinstance(outcome, MncError) else outcome), list(answers)


@pytest.mark.parametrize("row", _ROWS.values(), ids=_ROWS)
def test_each_situation_has_its_plan(row):
    """A missing step, or two in the wrong order, would lose or duplicate events after a crash."""
    assert _plan(plan_start, row) == (row.plan, list(row.answers))


@pytest.mark.parametrize("row", _FIRST_CHECKPOINT.values(), ids=_FIRST_CHECKPOINT)
def test_the_first_checkpoint_is_the_same_without_an_owner(row):
    """A cluster's leader stores it before any instance has the collection."""
    assert _plan(plan_checkpoint, row) == (row.plan, list(row.answers))


def test_an_existing_checkpoint_is_left_to_its_owner():
    """The leader must not carry out requests or write a marker."""
    row = _Row(Stored(None, _saved(_at(5)), _SNAPSHOT), ([], ReadAgain()))
    assert _plan(plan_checkpoint, row) == (row.plan, [])


def test_the_example_works_as_written():
    """Its output is what the theory of operation shows."""
    assert doctest.testmod(mnc.position).failed == 0
