"""Check that a position is this instance's and that MongoDB still has it, or replace a lost one."""

from dataclasses import replace

from mnc.capture.demultiplex import FIRST_BATCH_SIZE
from mnc.config import LostHistory
from mnc.errors import (
    ChangeUnreadableError,
    EventTooLargeError,
    ForeignPositionError,
    MncError,
    NotOwnerError,
    PositionLostError,
    SinkRefusedError,
)
from mnc.model import SINGLE_INSTANCE, Epoch, Namespace, Position, ResumeToken, Rewind, Snapshot
from mnc.mongo.change_stream import MongoChangeSource, StartAt


def check_epoch(reached: Position, epoch: Epoch) -> None:
    """Raise NotOwnerError if another instance was appointed later than that of `epoch`."""
    if epoch != SINGLE_INSTANCE and reached.epoch > epoch:
        raise NotOwnerError(
            f"epoch {reached.epoch} has another owner; this instance was appointed for {epoch}"
        )


def check_database(marked: Position, namespace: Namespace) -> None:
    """Raise SinkRefusedError if a marker is that of another database's collection."""
    if marked.database not in (None, namespace.database):
        raise SinkRefusedError(
            f"the stream has {namespace.collection} of the database {marked.database}, not of "
            f"{namespace.database}",
            remedy="set NATS_STREAM_NAME, so that each database has a stream of its own",
        )


async def check_mongodb(marked: Position, source: MongoChangeSource, namespace: Namespace) -> None:
    """Raise SinkRefusedError if another MongoDB publishes the collection to this stream.

    Its marker belongs to other token documents than these, but those may have been dropped.
    """
    try:
        await check_known(source, marked)
    except PositionLostError as error:
        raise SinkRefusedError(
            f"another MongoDB publishes {namespace} to this stream: {error.message}",
            remedy="set NATS_STREAM_NAME, so that each MongoDB has a stream of its own; or, if "
            "the other one is gone, set MONGO_ON_HISTORY_LOST",
        ) from error


async def kept_or_renewed(
    position: Position,
    source: MongoChangeSource,
    *,
    collection: str,
    after: MncError | None,
    policy: LostHistory,
    request: int | None,
) -> Position:
    """Return `position`, or its replacement if it is lost and the `policy` allows one.

    `after` is the error that ended the last lane of the `collection`. For `request`, see `renewed`.
    """
    is_unreadable = isinstance(after, ChangeUnreadableError | EventTooLargeError)
    is_lost = is_unreadable or isinstance(after, PositionLostError)
    if not is_lost or policy == "stop":
        return position
    try:
        if is_unreadable:
            await _check_next(source, collection, position.token)
        else:
            await check_known(source, position)
    except (PositionLostError, EventTooLargeError):
        now = await source.current_token()
        check_past(position.token, now=now)
        return renewed(position, now, policy=policy, request=request)
    return position


async def check_known(source: MongoChangeSource, position: Position) -> None:
    """Raise PositionLostError if this MongoDB can't continue from `position`."""
    await source.check_history(position.token.cluster_time)
    if position.last_change:
        await source.check_event(position.last_change)


async def _check_next(source: MongoChangeSource, collection: str, reached: ResumeToken) -> None:
    """Raise SourceError if this collection can't go on, and not only others."""
    stream = await source.open([collection], start=StartAt(reached.cluster_time, reached))
    try:
        while True:
            reply = await stream.next_reply(batch_size=FIRST_BATCH_SIZE)
            is_current = reply.token.cluster_time >= stream.opening_time
            if is_current or (reply.events and reply.token > reached):
                return
    finally:
        await stream.aclose()


def check_past(lost: ResumeToken, *, now: ResumeToken) -> None:
    """Raise ForeignPositionError if `lost` is in the future, so it is from another cluster."""
    if now <= lost:
        raise ForeignPositionError(
            "the position is lost, and lies in the future of this MongoDB cluster",
            remedy="check that MONGO_URI names the cluster that the stream was filled from",
        )


def renewed(
    lost: Position,
    now: ResumeToken,
    *,
    policy: LostHistory,
    request: int | None = None,
) -> Position:
    """Return the replacement of a lost position, with the current token as `now`.

    With the policy "now", a snapshot that was in progress still reads its remaining documents. A
    rewind can't go on, so a snapshot corrects what it has published. `request` is the number of the
    last request so far to end a backfill, which isn't about the snapshot that begins here.
    """
    begun = replace(lost.advance(now), backfill=None, last_event=None)
    match lost.backfill:
        case Snapshot() as snapshot if policy == "now":
            return begun.begin(snapshot._replace(since=now, until=""))
        case None | Rewind(events=0) if policy == "now":
            return begun
        case _:
            return begun.begin(Snapshot(now, request=request))
