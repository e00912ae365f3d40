"""Table-driven tests of `plan_start`: the stored state, the servers' replies, and the plan."""

import doctest
from dataclasses import replace

import pytest
from tests.fakes.values import NAMESPACE, token
from tests.unit.position.rows import (
    FENCE,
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

import mnc.position
from mnc.errors import (
    ChangeUnreadableError,
    CheckpointUnavailableError,
    EventTooLargeError,
    ForeignPositionError,
    NatsRefusedError,
    NotOwnerError,
    RewindLostError,
)
from mnc.model import UNKNOWN_QUERY, ResumeToken, Rewind, Snapshot
from mnc.position.inputs import Stored
from mnc.position.legacy import CheckpointWithoutRecord
from mnc.position.model import (
    BucketGeneration,
    InheritedRewind,
    LowerBound,
    Outcome,
    PartialSnapshot,
    Position,
    StreamPosition,
)
from mnc.position.plan import (
    ConfirmNoInterruption,
    ConfirmNoLaterEvent,
    ConfirmNotRetired,
    FinishRequests,
    ReadAgain,
    RememberSnapshots,
    ReportForgotten,
    ReportLostRewind,
    ReportLostSnapshot,
    ReportOutcome,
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
    CurrentToken,
    HistoryLoss,
    LastStreamSeq,
    NextChangeLoss,
    RandomId,
    StreamHasRemoved,
    StreamReachesBack,
    WasPublishedElsewhere,
)
from mnc.position.requests import Requests, RewindRequest, SnapshotRequest
from mnc.position.retirement import RetirementRecord
from mnc.position.start import plan_start


def _partial(number, request, where):
    return PartialSnapshot(Snapshot(token(number)).token, request, where)


# --- the plans that many rows share, each as steps and outcome -----------------------------------


def _continues(position, *steps, **fields):
    return [ConfirmNoInterruption(), *steps], Run(marker_at(position, **fields))


def _marks(position, *steps, fence=FENCE, is_first=False, **fields):
    write = WriteMarker(marker_at(position, **fields), fence, is_first)
    return _continues(position, write, *steps, **fields)


def _moves(position, *reports, answered=None):
    steps, run = _marks(
        position,
        ConfirmNoLaterEvent(position.token),
        SaveCheckpoint(marker_at(position)),
        *([FinishRequests(answered)] if answered else []),
    )
    return [*reports, *steps], run


def _resets(checkpoint, position, *reports, fence=FENCE, is_first=False, generation=None):
    reset = ResetCheckpoint(progress_at(position, fence, generation), checkpoint, is_first)
    return [SuspectDataLoss(), *reports, reset], ReadAgain()


def _pauses(position, **fields):
    write = WriteMarker(marker_at(position, is_paused=True, **fields), FENCE)
    return [write, _CONFIRM_PAUSE], StayPaused()


_CONFIRM_PAUSE = FinishRequests(Requests(pause="pause"))
_HAS_REMOVED = StreamHasRemoved(30, 1_700_000_000)
_QUIET = at(5).advance(token(9))
_RETIREMENT = RetirementRecord(
    database=NAMESPACE.database, token=token(7), included=(".*",), excluded=(), kept=frozenset()
)
_GLOB = {"searched_in": NAMESPACE.database}
_BUCKET = {"bucket_digest": "digest"}
_NEW_GENERATION = {LastStreamSeq(): 77, RandomId(): "new"}
_SNAPSHOT = Requests(snapshot=SnapshotRequest(100))
_REWIND = Requests(rewind=RewindRequest(100, token(2).cluster_time))
_REWINDING = at(5).begin(Rewind(token(5), token(3), events=2))
_CANCELLED = Outcome(
    kind="rewind", state="cancelled", count=2, ended_at_s=1.5, token=_REWINDING.token
)
_COPYING = with_snapshot(at(5), documents=3, after="key", request=100)
_PARTIAL = with_snapshot(at(5), where=UNKNOWN_QUERY, request=100)
_WITH_QUERY = with_snapshot(at(5), where="{}", request=100)
_RENEWED = replace(at(5).advance(NOW), last_event=None)
_PAUSED_BY_OTHERS = stream_at(at(5), is_paused=True, pause_changed_at=200, checkpoints_id="another")
_REQUESTED_REWIND = at(5).begin(Rewind(token(5), token(3), events=2, request=100))
_AFTER_INHERITED_REWIND = stream_at(
    at(5), checkpoints_id="another", inherited_rewind=InheritedRewind(ID, 100)
)
_BOTH_AT_5 = Stored(stream_at(at(5)), saved_at(at(5)))

_RESTARTS = {
    "a restart that changes nothing writes nothing": Row(_BOTH_AT_5, _continues(at(5))),
    "after a crash before the checkpoint, the marker applies": Row(
        Stored(stream_at(at(5)), saved_at(at(2))), _continues(at(5))
    ),
    "a quiet interval is skipped": Row(
        Stored(stream_at(at(5)), saved_at(_QUIET)), _continues(_QUIET)
    ),
    "changed settings get a marker without an event": Row(
        Stored(replace(stream_at(at(5)), has_outdated_settings=True), saved_at(_QUIET)),
        _marks(_QUIET),
    ),
    "events after the marker get their marker": Row(
        Stored(replace(stream_at(at(3)), position=at(5)), saved_at(at(3))), _marks(at(5))
    ),
    "the first marker follows the first checkpoint": Row(
        Stored(None, saved_at(at(1), stream_seq=0)),
        _marks(at(1), fence=0, is_first=True),
    ),
    "a purged stream continues at the checkpoint": Row(
        Stored(None, saved_at(at(5))),
        _marks(at(5), fence=0),
        {StreamReachesBack(1_700_000_000): False},
    ),
    "a work queue continues at the checkpoint, not at a leftover event": Row(
        Stored(LowerBound(position=at(3), stream_seq=0), saved_at(at(5))),
        _marks(at(5), fence=0),
    ),
    "a forgotten collection ignores its old marker": Row(
        Stored(stream_at(at(3)), saved_at(at(8), first=8)), _marks(at(8))
    ),
    "a renamed collection gets a snapshot": Row(
        Stored(replace(stream_at(at(5)), former_name="test.users"), saved_at(at(5))),
        _marks(with_snapshot(at(5))),
        policy={"snapshot_setting": "initial"},
    ),
    "a renamed collection without snapshots only gets a marker": Row(
        Stored(replace(stream_at(at(5)), former_name="test.users"), saved_at(at(5))), _marks(at(5))
    ),
}

_OWNERS = {
    "a new owner fences out the previous one": Row(
        Stored(stream_at(at(5, epoch=2)), saved_at(at(5))),
        _marks(at(5, epoch=3)),
        policy={"epoch": 3},
    ),
    "a stale owner writes nothing": Row(
        Stored(stream_at(at(5, epoch=4)), saved_at(at(5))), ([], NotOwnerError), policy={"epoch": 3}
    ),
    "a stale owner's quiet interval doesn't hide its successor's epoch": Row(
        Stored(stream_at(at(5, epoch=4)), saved_at(replace(_QUIET, epoch=3))),
        ([], NotOwnerError),
        policy={"epoch": 3},
    ),
    "a single instance takes over from a cluster": Row(
        Stored(stream_at(at(5, epoch=4)), saved_at(at(5))), _marks(at(5))
    ),
    "another database's marker is left alone": Row(
        Stored(stream_at(at(5), database="north"), saved_at(at(5))), ([], NatsRefusedError)
    ),
    "another MongoDB's marker is left alone": Row(
        Stored(stream_at(at(5), checkpoints_id="another"), saved_at(at(2))),
        ([], NatsRefusedError),
        history(5, event_loss=LOST),
        {"lost_history": "snapshot"},
    ),
    "the same fence alone doesn't make a marker this MongoDB's": Row(
        Stored(stream_at(at(5), checkpoints_id="another"), saved_at(at(2), stream_seq=FENCE)),
        ([], NatsRefusedError),
        history(5, event_loss=LOST),
    ),
    "a checkpoint that was only copied from a marker doesn't make it this MongoDB's": Row(
        Stored(stream_at(at(5), checkpoints_id="another"), saved_at(at(5), stream_seq=0)),
        ([], NatsRefusedError),
        history(5, event_loss=LOST),
    ),
    "MONGO_ON_HISTORY_LOST doesn't take over another MongoDB's marker": Row(
        Stored(stream_at(at(5), checkpoints_id="another"), saved_at(at(2))),
        ([], NatsRefusedError),
        history(5, event_loss=LOST),
        {"lost_history": "now"},
    ),
    "a marker from before dropped checkpoints gets their new id": Row(
        Stored(stream_at(at(5), checkpoints_id="dropped"), saved_at(at(2))),
        _marks(at(5)),
        history(5),
    ),
}

_EMPTY_AT_8 = replace(
    saved_at(at(8), stream_seq=0, found_after=token(7)),
    first=replace(progress_at(at(8)), is_empty=True),
)

_RETIREMENTS = {
    "an obsolete checkpoint starts no lane": Row(
        _BOTH_AT_5._replace(retirement=_RETIREMENT), ([], CheckpointUnavailableError), policy=_GLOB
    ),
    "the first marker of a collection that was created says that it began empty": Row(
        Stored(None, _EMPTY_AT_8), _marks(at(8), fence=0, is_first=True, began_empty=True)
    ),
    "a first marker at a later position doesn't, since the stream lacks the first events": Row(
        Stored(None, replace(_EMPTY_AT_8, position=at(9))), _marks(at(9), fence=0, is_first=True)
    ),
    "nor does a later marker, since an earlier collection may have had the name": Row(
        Stored(stream_at(at(3), is_retired=True, checkpoints_id="old"), _EMPTY_AT_8), _marks(at(8))
    ),
    "a later marker repeats that the collection began empty": Row(
        Stored(stream_at(at(9), began_empty=True, connector="other"), _EMPTY_AT_8),
        _marks(at(9), began_empty=True),
    ),
    "a first marker is followed by another look at the retirement record": Row(
        Stored(
            None,
            saved_at(at(8), first=8, stream_seq=0, found_after=token(7)),
            retirement=_RETIREMENT,
        ),
        _marks(at(8), ConfirmNotRetired(token(7)), fence=0, is_first=True, is_new_name=True),
        {WasPublishedElsewhere(): False},
        policy=_GLOB,
    ),
    "a recreated collection ignores the retired marker": Row(
        Stored(stream_at(at(3), is_retired=True, checkpoints_id="old"), saved_at(at(8), first=8)),
        _marks(at(8)),
        policy=_GLOB,
    ),
    "a recreated collection ignores the last event of its predecessor": Row(
        Stored(StreamPosition(position=at(3), stream_seq=0), saved_at(at(8), first=8)),
        _marks(at(8), ConfirmNotRetired(None), fence=0),
        policy=_GLOB,
    ),
    "so it does in a stream without markers": Row(
        Stored(
            StreamPosition(position=at(3), stream_seq=FENCE),
            saved_at(at(8), first=8, found_after=token(7)),
        ),
        _marks(at(8)),
        policy=_GLOB,
    ),
    "a collection that the record keeps continues": Row(
        _BOTH_AT_5._replace(retirement=replace(_RETIREMENT, kept=frozenset({NAMESPACE}))),
        _continues(at(5)),
        policy=_GLOB,
    ),
}

_REWOUND = replace(saved_at(at(8)), rewound=_REWINDING.token)
_COPIED_LATER = saved_at(at(9), copied=with_snapshot(at(8)).token)
_SAVED_IN_LATER_REWIND = saved_at(at(8).begin(Rewind(token(8), token(3), events=2)))


def _relinks(position, fence, event_seq):
    write = WriteMarker(marker_at(position), fence, removed_event_seq=event_seq)
    return _continues(position, write)


_RETENTION = {
    "an evicted marker is written again, with the link that the checkpoint has": Row(
        Stored(None, saved_at(at(5), last_event_seq=29)),
        _relinks(at(5), fence=0, event_seq=29),
        {_HAS_REMOVED: True},
    ),
    "a replaced stream gets no link to the numbers of its predecessor": Row(
        Stored(None, saved_at(at(5), last_event_seq=29)),
        _marks(at(5), fence=0),
        {_HAS_REMOVED: False, StreamReachesBack(1_700_000_000): False},
    ),
    "a marker that has outlived later markers moves nothing back": Row(
        Stored(replace(stream_at(at(3)), stream_seq=7), saved_at(at(5), last_event_seq=29)),
        _relinks(at(5), fence=7, event_seq=29),
        {_HAS_REMOVED: True},
    ),
    "events that have expired before they got a marker aren't published again": Row(
        Stored(replace(stream_at(at(3)), stream_seq=30), saved_at(at(5), last_event_seq=33)),
        _relinks(at(5), fence=30, event_seq=33),
        {StreamHasRemoved(33, None): True},
    ),
    "their expiry doesn't have to wait for that of a marker that lacks them": Row(
        Stored(replace(stream_at(at(3)), stream_seq=30), saved_at(at(5), last_event_seq=22)),
        _relinks(at(5), fence=30, event_seq=22),
        {StreamHasRemoved(22, None): True},
    ),
}

_DATA_LOSS = {
    "the removal of a marker doesn't explain the loss of the events after it": Row(
        Stored(None, saved_at(at(5), last_event_seq=33)),
        _resets(saved_at(at(5), last_event_seq=33), at(1), fence=0),
        {StreamHasRemoved(33, 1_700_000_000): False, StreamReachesBack(1_700_000_000): True},
    ),
    "a restored stream moves the checkpoint back": Row(
        Stored(stream_at(at(3)), saved_at(_QUIET)), _resets(saved_at(_QUIET), at(3))
    ),
    "a backup from before the collection leads back to its first position": Row(
        Stored(None, saved_at(at(5))),
        _resets(saved_at(at(5)), at(1), fence=0),
        {StreamReachesBack(1_700_000_000): True},
    ),
    "a lost snapshot is taken again": Row(
        Stored(stream_at(at(3)), saved_at(at(9), copied=_COPYING.token)),
        _resets(saved_at(at(9), copied=_COPYING.token), with_snapshot(at(3))),
    ),
    "a snapshot in progress begins again": Row(
        Stored(stream_at(at(3)), saved_at(_WITH_QUERY)),
        _resets(
            saved_at(_WITH_QUERY),
            with_snapshot(at(3), where="{}", request=100),
            RememberSnapshots((_partial(3, 100, "{}"),)),
        ),
    ),
    "a lost rewind is reported": Row(
        Stored(stream_at(at(3)), saved_at(_REWINDING)),
        _resets(saved_at(_REWINDING), at(3), ReportLostRewind(RewindLostError)),
    ),
    "a lost rewind is also reported after it has completed": Row(
        Stored(stream_at(at(3)), _REWOUND),
        _resets(_REWOUND, at(3), ReportLostRewind(RewindLostError)),
    ),
    "unless another rewind is requested, which would seem to have failed": Row(
        Stored(stream_at(at(3)), _REWOUND, _REWIND), _resets(_REWOUND, at(3))
    ),
    "a lost rewind is reported if the stream is back within a snapshot": Row(
        Stored(stream_at(_COPYING), _SAVED_IN_LATER_REWIND),
        _resets(_SAVED_IN_LATER_REWIND, _COPYING, ReportLostRewind(RewindLostError)),
    ),
    "a lost rewind is reported if the stream is back within an earlier rewind": Row(
        Stored(stream_at(_REWINDING), _SAVED_IN_LATER_REWIND),
        _resets(_SAVED_IN_LATER_REWIND, _REWINDING, ReportLostRewind(RewindLostError)),
    ),
    "a rewind whose end was lost continues without a report": Row(
        Stored(stream_at(_REWINDING), _REWOUND), _resets(_REWOUND, _REWINDING)
    ),
    "a rewind is reported if a lost snapshot takes its place": Row(
        Stored(stream_at(_REWINDING), _COPIED_LATER, Requests(pause="pause")),
        (
            [
                *_resets(_COPIED_LATER, with_snapshot(_REWINDING.end_backfill()))[0],
                ReportLostRewind(RewindLostError),
                *_pauses(with_snapshot(_REWINDING.end_backfill()))[0],
            ],
            StayPaused(),
        ),
    ),
    "a previous owner resets the checkpoint, but doesn't take over": Row(
        Stored(stream_at(at(3, epoch=4)), saved_at(at(5))),
        (_resets(saved_at(at(5)), at(3, epoch=4))[0], NotOwnerError),
        policy={"epoch": 3},
    ),
    "a checkpoint that was created too late begins at the marker": Row(
        Stored(stream_at(at(3), checkpoints_id="dropped"), saved_at(at(8), first=8)),
        _resets(saved_at(at(8), first=8), at(3), is_first=True),
        history(3),
    ),
    "a pause doesn't delay the reset": Row(
        Stored(stream_at(at(3)), saved_at(at(5)), Requests(pause="pause")),
        ([*_resets(saved_at(at(5)), at(3))[0], *_pauses(at(3))[0]], StayPaused()),
    ),
}

_X, _Y = '{"x":1}', '{"y":1}'
_AFTER_TWO = saved_at(at(9), partial_snapshots=(_partial(4, 100, _X), _partial(6, 101, _Y)))
_AFTER_UNKNOWN = saved_at(at(9), partial_snapshots=(_partial(4, 100, UNKNOWN_QUERY),))
_WITHIN_FIRST = with_snapshot(at(4), documents=1, where=UNKNOWN_QUERY, request=100)
_EITHER = '{"$or":[{"x":1},{"y":1}]}'
_ONLY_FIRST = _AFTER_TWO.partial_snapshots[:1]

_PARTIAL_SNAPSHOTS = {
    "a query is remembered before its request is removed": Row(
        _BOTH_AT_5._replace(requests=Requests(snapshot=SnapshotRequest(100, "{}"))),
        _marks(
            _WITH_QUERY,
            ConfirmNoLaterEvent(_WITH_QUERY.token),
            SaveCheckpoint(marker_at(_WITH_QUERY)),
            RememberSnapshots((_partial(5, 100, "{}"),)),
            FinishRequests(Requests(snapshot=SnapshotRequest(100, "{}"))),
        ),
    ),
    "only the lost query is repeated": Row(
        Stored(stream_at(at(5)), _AFTER_TWO),
        _resets(
            _AFTER_TWO,
            with_snapshot(at(5), where=_Y, request=101),
            RememberSnapshots((*_ONLY_FIRST, _partial(5, 101, _Y))),
        ),
    ),
    "two lost queries become one snapshot": Row(
        Stored(stream_at(at(3)), _AFTER_TWO),
        _resets(
            _AFTER_TWO,
            with_snapshot(at(3), where=_EITHER, request=101),
            RememberSnapshots((_partial(3, 101, _EITHER),)),
        ),
    ),
    "a snapshot whose end was lost continues with its query": Row(
        Stored(stream_at(_WITHIN_FIRST), replace(_AFTER_TWO, partial_snapshots=_ONLY_FIRST)),
        _resets(
            replace(_AFTER_TWO, partial_snapshots=_ONLY_FIRST),
            with_snapshot(at(4), documents=1, where=_X, request=100),
        ),
    ),
    "a lost query that the checkpoint had no room for is reported": Row(
        Stored(stream_at(at(3)), _AFTER_UNKNOWN),
        _resets(_AFTER_UNKNOWN, at(3), ReportLostSnapshot(token(3)), RememberSnapshots(())),
    ),
}

_SAME_NAME = {"connector": "connector"}

_REQUESTS = {
    "the marker says when and by which connector it was paused": Row(
        _BOTH_AT_5._replace(requests=Requests(pause="pause", pause_changed_at=300)),
        _pauses(at(5), pause_changed_at=300, **_SAME_NAME),
        policy=_SAME_NAME,
    ),
    "a repeated pause renews the marker's time": Row(
        Stored(
            stream_at(at(5), is_paused=True, pause_changed_at=200),
            saved_at(at(5)),
            Requests(pause="paused", pause_changed_at=300),
        ),
        _pauses(at(5), pause_changed_at=300),
    ),
    "an adopted pause gets a marker of its own": Row(
        Stored(_PAUSED_BY_OTHERS, saved_at(at(5)), Requests(pause="pause", pause_changed_at=300)),
        _pauses(at(5), pause_changed_at=300),
        history(5),
    ),
    "a resume after another checkpoint collection's pause applies": Row(
        Stored(_PAUSED_BY_OTHERS, saved_at(at(5)), Requests(pause="resume", pause_changed_at=300)),
        _marks(
            at(5),
            SaveCheckpoint(marker_at(at(5), pause_changed_at=300)),
            FinishRequests(Requests(pause="resume")),
            pause_changed_at=300,
        ),
        history(5),
    ),
    "a marker keeps the time of a later resume with other checkpoints": Row(
        Stored(
            stream_at(at(5), pause_changed_at=400), saved_at(at(5)), Requests(pause_changed_at=300)
        ),
        _continues(at(5), pause_changed_at=400),
    ),
    "a resume also applies if the pause wasn't adopted yet": Row(
        Stored(_PAUSED_BY_OTHERS, saved_at(at(5)), Requests(pause_changed_at=300)),
        _marks(at(5), pause_changed_at=300),
        history(5),
    ),
    "a pause is stored in the marker, and then confirmed": Row(
        _BOTH_AT_5._replace(requests=Requests(pause="pause")), _pauses(at(5))
    ),
    "a paused collection keeps the snapshot for its new name when its marker is updated": Row(
        Stored(
            replace(
                stream_at(at(5), is_paused=True),
                former_name="test.users",
                has_outdated_settings=True,
            ),
            saved_at(at(5)),
            Requests(pause="paused"),
        ),
        _pauses(with_snapshot(at(5))),
        policy={"snapshot_setting": "initial"},
    ),
    "a stored pause is only confirmed": Row(
        Stored(stream_at(at(5), is_paused=True), saved_at(at(5)), Requests(pause="paused")),
        ([_CONFIRM_PAUSE], StayPaused()),
    ),
    "resuming rewrites the marker before it removes the pause": Row(
        Stored(stream_at(at(5), is_paused=True), saved_at(at(5)), Requests(pause="resume")),
        _marks(at(5), SaveCheckpoint(marker_at(at(5))), FinishRequests(Requests(pause="resume"))),
    ),
    "a snapshot is stored before its request is removed": Row(
        _BOTH_AT_5._replace(requests=_SNAPSHOT),
        _moves(with_snapshot(at(5), request=100), answered=_SNAPSHOT),
    ),
    "after a crash, an answered request is only removed": Row(
        Stored(stream_at(_COPYING), saved_at(at(5)), _SNAPSHOT),
        _continues(_COPYING, SaveCheckpoint(marker_at(_COPYING)), FinishRequests(_SNAPSHOT)),
    ),
    "a partial snapshot gets its query from the checkpoint": Row(
        Stored(stream_at(_PARTIAL), saved_at(_WITH_QUERY)), _continues(_WITH_QUERY)
    ),
    "a rewind begins": Row(
        _BOTH_AT_5._replace(requests=_REWIND),
        _moves(
            at(5).begin(Rewind(token(5), ResumeToken.before(1_700_000_000, 2), request=100)),
            answered=_REWIND,
        ),
    ),
    "a rewind from another checkpoint collection is noted in the marker": Row(
        Stored(stream_at(_REQUESTED_REWIND, checkpoints_id="another"), saved_at(at(2))),
        _marks(_REQUESTED_REWIND, inherited_rewind=InheritedRewind("another", 100)),
        history(5),
    ),
    "back in that checkpoint collection, its request is only removed": Row(
        Stored(_AFTER_INHERITED_REWIND, saved_at(at(2)), _REWIND),
        ([FinishRequests(_REWIND)], ReadAgain()),
        history(5),
    ),
    "the note is then removed, so the same rewind can be requested again": Row(
        Stored(_AFTER_INHERITED_REWIND, saved_at(at(2))), _marks(at(5)), history(5)
    ),
    "a rewind waits for a snapshot": Row(
        Stored(stream_at(_COPYING), saved_at(_COPYING), _REWIND), _continues(_COPYING)
    ),
    "a snapshot repairs a cancelled rewind": Row(
        Stored(stream_at(_REWINDING), saved_at(_REWINDING), Requests(cancel=100)),
        _moves(
            with_snapshot(_REWINDING.end_backfill(), request=100),
            ReportOutcome("rewind", "cancelled", 2),
            answered=Requests(cancel=100),
        ),
    ),
    "a backfill that only the stream has ended is recorded as completed": Row(
        Stored(stream_at(_REWINDING.end_backfill()), saved_at(_REWINDING)),
        (
            [ReportOutcome("rewind", "completed", None), ConfirmNoInterruption()],
            Run(marker_at(_REWINDING.end_backfill())),
        ),
    ),
    "a backfill that a start has cancelled before a crash stays cancelled": Row(
        Stored(
            stream_at(_REWINDING.end_backfill()),
            replace(saved_at(_REWINDING), outcomes=(_CANCELLED,)),
        ),
        _continues(_REWINDING.end_backfill()),
    ),
    "a snapshot repairs a rewind that the oplog has lost": Row(
        Stored(stream_at(_REWINDING), saved_at(_REWINDING)),
        _moves(with_snapshot(_REWINDING.end_backfill()), ReportLostRewind(RewindLostError)),
        policy={"after": RewindLostError("lost")},
    ),
    "an outbox gets no such snapshot": Row(
        Stored(stream_at(_REWINDING), saved_at(_REWINDING)),
        _moves(
            with_snapshot(_REWINDING.end_backfill()).end_backfill(),
            ReportLostRewind(RewindLostError),
        ),
        policy={"after": RewindLostError("lost"), "has_versions": False},
    ),
}

_LOST_HISTORY = {
    "a lost position is kept by default": Row(
        _BOTH_AT_5, _continues(at(5)), policy={"after": LOST}
    ),
    "a lost position is reported, and then replaced": Row(
        _BOTH_AT_5,
        _moves(_RENEWED, ReportRenewal(at(5), _RENEWED)),
        {**history(5, loss=LOST), CurrentToken(): NOW},
        {"after": LOST, "lost_history": "now"},
    ),
    "a snapshot follows if the policy says so": Row(
        _BOTH_AT_5,
        _moves(with_snapshot(_RENEWED), ReportRenewal(at(5), with_snapshot(_RENEWED))),
        {**history(5, event_loss=LOST), CurrentToken(): NOW},
        {"after": LOST, "lost_history": "snapshot"},
    ),
    **{
        name: Row(
            Stored(stream_at(lost), saved_at(lost)),
            _moves(found, ReportRenewal(lost, found), *reports),
            {HistoryLoss(token(5).cluster_time): LOST, CurrentToken(): NOW},
            {"after": LOST, "lost_history": "now"},
        )
        for name, lost, found, *reports in (
            (
                "a snapshot in progress reads its remaining documents",
                _COPYING,
                with_snapshot(_RENEWED, documents=3, after="key", request=100),
            ),
            (
                "a snapshot repairs a rewind in progress",
                _REWINDING,
                with_snapshot(_RENEWED),
                ReportOutcome(
                    "rewind", "failed", 2, "MongoDB can no longer deliver the changes of the rewind"
                ),
            ),
        )
    },
    "a position that is still in the oplog is kept": Row(
        _BOTH_AT_5, _continues(at(5)), history(5), {"after": LOST, "lost_history": "now"}
    ),
    "a position in the future is never replaced": Row(
        _BOTH_AT_5,
        ([], ForeignPositionError),
        {**history(5, loss=LOST), CurrentToken(): token(4)},
        {"after": LOST, "lost_history": "now"},
    ),
    "an unreadable change is skipped": Row(
        _BOTH_AT_5,
        _moves(_RENEWED, ReportRenewal(at(5), _RENEWED)),
        {NextChangeLoss(token(5)): LOST, CurrentToken(): NOW},
        {"after": ChangeUnreadableError("unreadable"), "lost_history": "now"},
    ),
    "another collection's unreadable change skips nothing": Row(
        _BOTH_AT_5,
        _continues(at(5)),
        {NextChangeLoss(token(5)): None},
        {"after": EventTooLargeError("too large"), "lost_history": "now"},
    ),
}

_REBUILT = BucketGeneration("digest", 77, "new")
_RESTORED = stream_at(at(5), generation=GENERATION)
_AHEAD = saved_at(at(9), generation=GENERATION)
_RESET = saved_at(at(5), stream_seq=FENCE, generation=_REBUILT)

_BUCKETS = {
    "a bucket keeps its generation": Row(
        Stored(stream_at(at(5), generation=GENERATION), saved_at(at(5))),
        _continues(at(5), generation=GENERATION),
        policy=_BUCKET,
    ),
    "without a marker, the checkpoint has the generation": Row(
        Stored(None, saved_at(at(5), generation=GENERATION)),
        _marks(at(5), fence=0, generation=GENERATION),
        {StreamReachesBack(1_700_000_000): False},
        _BUCKET,
    ),
    "changed settings begin a generation": Row(
        Stored(stream_at(at(5), generation=GENERATION), saved_at(at(5))),
        _marks(at(5), generation=BucketGeneration("changed", 77, "new")),
        _NEW_GENERATION,
        {"bucket_digest": "changed"},
    ),
    "lost messages begin a generation": Row(
        Stored(_RESTORED, _AHEAD),
        _resets(_AHEAD, at(5), generation=_REBUILT),
        _NEW_GENERATION,
        _BUCKET,
    ),
    "that generation survives a crash after the reset": Row(
        Stored(_RESTORED, _RESET), _marks(at(5), generation=_REBUILT), policy=_BUCKET
    ),
    "that generation survives a renewed fence": Row(
        Stored(_RESTORED, replace(_RESET, stream_seq=FENCE - 1)),
        _marks(at(5), generation=_REBUILT),
        policy=_BUCKET | {"follows_data_loss": True},
    ),
    "that generation survives a pause": Row(
        Stored(_RESTORED, _RESET, Requests(pause="pause")),
        _pauses(at(5), generation=_REBUILT),
        policy=_BUCKET,
    ),
    "a lagging checkpoint doesn't bring its generation back": Row(
        Stored(stream_at(at(5), generation=_REBUILT), saved_at(at(5), generation=GENERATION)),
        _continues(at(5), generation=_REBUILT),
        policy=_BUCKET,
    ),
    "a pause keeps the generation": Row(
        Stored(stream_at(at(5), generation=GENERATION), saved_at(at(5)), Requests(pause="pause")),
        _pauses(at(5), generation=GENERATION),
        policy=_BUCKET,
    ),
    "a removed bucket ends its generation": Row(
        Stored(stream_at(at(5), generation=GENERATION), saved_at(at(5))), _marks(at(5))
    ),
}

_OLD_MARKER = stream_at(at(5), database=None, checkpoints_id=None)

_EARLIER_RETIREMENTS = {
    "a marker without an id gets one": Row(Stored(_OLD_MARKER, saved_at(at(5))), _marks(at(5))),
    "its bucket is adopted": Row(
        Stored(_OLD_MARKER, saved_at(at(5))),
        _marks(at(5), generation=BucketGeneration("digest", 77, "digest")),
        {LastStreamSeq(): 77},
        _BUCKET,
    ),
    "a pause leaves it without an id": Row(
        Stored(_OLD_MARKER, saved_at(at(5)), Requests(pause="pause")),
        _pauses(at(5), checkpoints_id=None),
    ),
    "a checkpoint without a quiet interval applies to the marker that it names": Row(
        Stored(
            _OLD_MARKER,
            CheckpointWithoutRecord(position=at(9), stream_seq=FENCE, checkpoints_id=ID),
        ),
        _marks(at(9)),
    ),
}


def _forgets(position, *reports, since=None, fence=FENCE, **fields):
    marker = marker_at(position, **fields)
    write = WriteMarker(marker, fence, is_first=not fence, supersedes_events=True)
    loss = ReportForgotten((since or at(5)).token, NOW)
    return [loss, *reports, ConfirmNoInterruption(), write, StartOver(marker, 100)], ReadAgain()


_FORGET = Requests(forget=100)
_FUTURE = Position(token=ResumeToken.before(1_800_000_000))

_FORGETTING = {
    "a position in the future is forgotten, without asking whose it is": Row(
        Stored(
            stream_at(_FUTURE, checkpoints_id="other", is_paused=True), saved_at(at(5)), _FORGET
        ),
        _forgets(Position(token=NOW), since=_FUTURE),
        {CurrentToken(): NOW},
    ),
    "a forgotten collection gets a snapshot and a new bucket": Row(
        Stored(stream_at(_REWINDING, generation=GENERATION), saved_at(_REWINDING), _FORGET),
        _forgets(
            with_snapshot(Position(token=NOW)),
            ReportOutcome("rewind", "cancelled", 2),
            since=_REWINDING,
            generation=BucketGeneration("digest", 77, "new"),
        ),
        {CurrentToken(): NOW, **_NEW_GENERATION},
        {"snapshot_setting": "initial", **_BUCKET},
    ),
    "without markers, a forgotten collection skips from its last event": Row(
        Stored(StreamPosition(position=at(5), stream_seq=FENCE), saved_at(at(5)), _FORGET),
        _forgets(Position(token=NOW, quiet_since=token(5))),
        {CurrentToken(): NOW},
    ),
    "a forgotten collection doesn't repeat a rewind of another checkpoint collection": Row(
        Stored(
            stream_at(at(5), inherited_rewind=InheritedRewind("old", 7)), saved_at(at(5)), _FORGET
        ),
        _forgets(Position(token=NOW), inherited_rewind=InheritedRewind("old", 7)),
        {CurrentToken(): NOW},
    ),
    "without any message, a forgotten collection skips from its first position": Row(
        Stored(None, saved_at(at(5), stream_seq=0), _FORGET),
        _forgets(Position(token=NOW, quiet_since=token(5)), fence=0),
        {CurrentToken(): NOW},
    ),
    "a previous owner forgets nothing": Row(
        Stored(stream_at(at(5, epoch=4)), saved_at(at(5)), _FORGET),
        ([], NotOwnerError),
        policy={"epoch": 3},
    ),
}

_ROWS = {
    **_FORGETTING,
    **_RESTARTS,
    **_OWNERS,
    **_RETIREMENTS,
    **_RETENTION,
    **_DATA_LOSS,
    **_PARTIAL_SNAPSHOTS,
    **_REQUESTS,
    **_LOST_HISTORY,
    **_BUCKETS,
    **_EARLIER_RETIREMENTS,
}


@pytest.mark.parametrize("row", _ROWS.values(), ids=_ROWS)
def test_each_combination_of_marker_and_checkpoint_yields_the_expected_startup_steps(row):
    """A starting lane uses the stored marker and checkpoint to plan what to write and report.

    Each case lists the stored state and the expected plan. A missing step, or two in the wrong
    order, would lose or duplicate events after a crash.
    """
    usual = {} if _HAS_REMOVED in row.answers else {_HAS_REMOVED: False}
    assert planned(plan_start, row, usual) == (row.plan, list(row.answers))


@pytest.mark.parametrize("position", [at(5), _COPYING, _REWINDING])
def test_changing_the_filters_starts_a_snapshot_from_the_first_document(position):
    """With automatic snapshots, a change to which documents are published starts a new snapshot.

    Even a snapshot in progress restarts, because it selected its documents with the old filter.
    """
    policy = {"filter_digest": "filter:new", "snapshot_setting": "when_needed"}
    row = Row(Stored(stream_at(position), saved_at(position)), (), _NEW_GENERATION, policy)
    (_, run), _ = planned(plan_start, row, {})
    assert run.marker.generation.digest == "filter:new"
    assert run.marker.position.backfill.documents == 0
    assert run.marker.position.token > position.token


def test_the_doctest_of_the_position_package_passes():
    """The example in the docstring of `mnc.position` produces the output shown there."""
    results = doctest.testmod(mnc.position)
    assert results.attempted > results.failed == 0
