"""Checks that the oplog still covers the stored position of each collection. Pure."""

from collections.abc import Iterator, Mapping, Sequence

from mnc.check.finding import Check, Finding, Level
from mnc.check.mongo import KnownPositions
from mnc.check.nats import Markers
from mnc.config import Settings
from mnc.errors import CheckpointError, MncError, Recovery, SinkError, SinkRefusedError
from mnc.formatting import format_duration, format_names
from mnc.model import ClusterTime, Namespace
from mnc.position.foreign import check_database
from mnc.position.model import StreamPosition
from mnc.position.resume import resume_from
from mnc.quoting import collection_argument

_FUTURE_SLACK_S = 10
"""How many seconds a position may be ahead of the cluster time without being an error.

The resume token for the present is always slightly ahead.
"""

_positions = Check("MongoDB", "positions")


def position_findings(
    settings: Settings, watched: Sequence[str], markers: Markers, in_mongo: KnownPositions
) -> Iterator[Finding]:
    """Compare the positions of the `watched` collections with the oplog.

    Each collection appears in exactly one finding. There are no findings if the checkpoints or the
    cluster time couldn't be read. If the oplog's start is unknown, positions are assumed to be
    within the oplog.
    """
    stored, now, oldest = in_mongo.stored, in_mongo.now, in_mongo.oldest
    if stored is None or now is None:
        return
    reached: dict[str, ClusterTime] = {}
    errors: dict[str, MncError] = {}
    foreign: dict[str, SinkRefusedError] = {}
    for name in watched:
        marker, document = markers.get(name), stored.get(name)
        if isinstance(marker, StreamPosition):
            try:
                check_database(marker, Namespace.of(name, home=settings.mongo_database))
            except SinkRefusedError as error:
                foreign[name] = error
                continue
        if isinstance(marker, SinkError):
            errors[name] = marker
        elif isinstance(document, CheckpointError):
            errors[name] = document
        elif checkpoint := resume_from(marker, document):
            reached[name] = checkpoint.position.token.cluster_time
    if errors:
        yield _unreadable(errors)
    yield from (_positions.problem(it.message, it.remedy) for it in foreign.values())
    ahead = [name for name, time in reached.items() if time.seconds > now.seconds + _FUTURE_SLACK_S]
    lost = [name for name, time in reached.items() if oldest is not None and time < oldest]
    gone, found = {*ahead, *lost}, {*reached, *errors, *foreign}
    known = [name for name in reached if name not in gone]
    if ahead:
        yield _positions.problem(
            f"the positions of {format_names(ahead)} are in the future, according to this "
            "MongoDB's cluster time",
            "check that MONGO_URI names the cluster whose events are in NATS_STREAM_NAME",
        )
    if lost:
        yield _positions.problem(
            f"the oplog no longer reaches back to the positions of {format_names(lost)}",
            "check that MONGO_URI names the cluster whose events are in NATS_STREAM_NAME; "
            "if it does, events are lost, and MONGO_ON_HISTORY_LOST decides how to continue",
        )
    if known:
        example = next((it for it in known if settings.for_collection(it).takes_snapshots), None)
        age_s = max(now.seconds - min(reached[name].seconds for name in known), 0)
        yield _positions.ok(
            f"{format_names(known)}: the oldest position is from {format_duration(age_s)} ago",
            f"MONGO_SNAPSHOT only applies to new collections; to snapshot {example}, "
            f"run mnc snapshot {collection_argument(example)}"
            if example
            else "",
        )
    if new := [name for name in watched if name not in found]:
        yield _positions.ok(f"{format_names(new)}: none yet; mnc serve stores one at its start")


def _unreadable(errors: Mapping[str, MncError]) -> Finding:
    """Return one finding for all positions that can't be read, with the first reason."""
    (name, error), *more = errors.items()
    others = f", nor those of {len(more):,} more" if more else ""
    level: Level = "problem" if error.recovery is Recovery.WAIT else "unknown"
    found = f"the position of {name} can't be read{others}: {error.message}"
    return _positions.at(level, found, error.remedy)
