"""Where a collection begins that has no token document."""

from dataclasses import replace

import structlog

from mnc.errors import PositionLostError
from mnc.model import SINGLE_INSTANCE, Namespace, Position, Snapshot
from mnc.mongo.change_stream import MongoChangeSource
from mnc.mongo.checkpoint_store import MongoCheckpointStore
from mnc.requests import NO_REQUESTS, with_query
from mnc.telemetry.lane import log_skipped_changes


async def first_position(
    namespace: Namespace,
    source: MongoChangeSource,
    store: MongoCheckpointStore,
    *,
    marked: Position | None,
    takes_snapshot: bool,
) -> Position:
    """Return where a collection begins, whose marker has the position `marked` if there is one.

    Somebody may have dropped the database with the token document, so the collection continues at
    its marker. But if a person has deleted only this document, the collection begins anew.

    Without a snapshot, it continues from its position in another stream, if the oplog has that, so
    that changing NATS_STREAM_NAME skips no events. After its marker, only a later one counts.
    """
    if marked is not None and not await _is_forgotten(marked, source, store):
        return with_query(marked, None, NO_REQUESTS)
    if not takes_snapshot:
        after = None if marked is None else marked.token
        if earlier := await store.elsewhere(namespace, after=after):
            since = earlier.token if earlier.backfill is None else earlier.backfill.since
            try:
                await source.check_history(since.cluster_time)
            except PositionLostError:
                log = structlog.get_logger().bind(collection=str(namespace))
                log_skipped_changes(log, lost=since, found=await source.current_token())
            else:
                return replace(earlier, token=since, backfill=None, epoch=SINGLE_INSTANCE)
    first = Position(token=await source.current_token())
    return first.begin(Snapshot(first.token)) if takes_snapshot else first


async def _is_forgotten(
    marked: Position, source: MongoChangeSource, store: MongoCheckpointStore
) -> bool:
    """Return whether a person has deleted the token document, so that the collection is new."""
    if marked.store is None or marked.store != await store.identity():
        return False
    try:
        if marked.last_change:
            await source.check_event(marked.last_change)
    except PositionLostError:
        return False  # MongoDB was restored, from before there was a document
    return True
