"""`mnc migrate`: takes over from an earlier connector, at the position where that one stopped.

There are two sources for this position:

- The collection's last event in the stream. It is exact, because events are stored in order, so it
  takes precedence.
- The earlier connector's newest resume token. It was written after publishing, so the stream may be
  one event ahead. It was also written when publishing failed, so the stream may be behind. It is
  only used if the stream has no event of the collection, or the last one has fallen off the oplog.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Literal, NamedTuple, get_args

import click
import trio

from mnc.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.cli.nats_connection import connected_stream
from mnc.cli.options import timeout_option
from mnc.cli.output import print_line, print_row
from mnc.config import Settings
from mnc.config.change_streams import CaptureOptions
from mnc.errors import (
    ConfigError,
    ForeignPositionError,
    MncError,
    PositionLostError,
    SourceError,
    StreamMissingError,
)
from mnc.json_text import from_json
from mnc.model import NO_MESSAGE, Operation, ResumeToken
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.other_connector_tokens import EarlierTokens, earlier_tokens
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.read.change_stream import MongoChangeSource
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.position_markers import Search, last_positions, read_event
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.stream import JetStream
from mnc.position.model import LaneProgress, Position
from mnc.position.resume import resume_from

_EXIT_REFUSED = 2

_Lost = Mapping[ResumeToken, SourceError]
"""The positions that MongoDB can't resume from, and why."""


def _place(_: click.Context, __: click.Parameter, value: str | None) -> str | None:
    if value is not None and not all(value.partition(".")):
        raise click.BadParameter(f"{value!r} is not of the form DATABASE.COLLECTION")
    return value


@click.command(epilog=SETTINGS_HELP)
@click.option(
    "--apply", "is_applied", is_flag=True, help="Store the positions; otherwise a dry run."
)
@click.option(
    "--tokens",
    "place",
    metavar="DATABASE.COLLECTION",
    callback=_place,
    help="The collection with the earlier connector's resume tokens; a * stands for the name of "
    "each watched collection.  [default: MONGO_RESUME_TOKENS_COLLECTION in MONGO_URI's database]",
)
@click.option(
    "--published-to",
    "earlier_streams",
    metavar="STREAM",
    help="The stream that the earlier connector published to, unless it is NATS_STREAM_NAME; a * "
    "stands for the collection's name in upper case.",
)
@timeout_option("How long to wait for NATS.")
def migrate(
    place: str | None, earlier_streams: str | None, timeout_s: float, *, is_applied: bool
) -> int:
    """Take over from an earlier connector, without losing or duplicating events.

    Stop the earlier connector first. Without --apply, this is a dry run. For each collection in
    MONGO_WATCH_COLLECTIONS, prints tab-separated fields: the decision (take over, keep or refuse),
    the collection, the reason and the remedy. With --apply, it then stores the positions, unless
    any collection is refused.

    The exit code is 2 if a collection is refused or a setting is wrong.
    """
    settings = command_settings()
    if any(
        database != settings.mongo_database or selection.globs
        for database, selection in settings.selections.databases.items()
    ):
        raise ConfigError(
            "MONGO_WATCH_COLLECTIONS",
            "this command only takes names of collections in the database of MONGO_URI",
            remedy="remove globs and other databases while you run it",
        )
    if settings.streams != (settings.nats_stream_name,):
        raise ConfigError(
            "MNC_CONFIG",
            f"sections name more streams: {', '.join(settings.streams[1:])}; this command migrates "
            "to one stream at a time",
            remedy="run it for each stream without MNC_CONFIG, with NATS_STREAM_NAME set to the "
            "stream and MONGO_WATCH_COLLECTIONS to its collections",
        )
    plan = trio.run(_migrate, settings, place, earlier_streams, timeout_s, is_applied)
    for collection, decision in plan.items():
        cells = decision.word, collection, decision.found, decision.remedy
        print_row(filter(None, cells))
    if any(decision.word == "refuse" for decision in plan.values()):
        print_line("Nothing was changed.", err=True)
        return _EXIT_REFUSED
    if is_applied:
        print_line("Done. Start `mnc serve`, and don't start the earlier connector.", err=True)
    else:
        print_line("Nothing was changed. Add --apply to store the positions.", err=True)
    return 0


async def _migrate(
    settings: Settings,
    place: str | None,
    earlier_streams: str | None,
    timeout_s: float,
    is_applied: bool,
) -> Mapping[str, Decision]:
    """Return the decision for each collection, after applying it if `is_applied`."""
    mongo = MongoConnection.of(settings, app_name="mnc migrate")
    store = MongoCheckpointStore(
        mongo, collection=settings.mongo_resume_tokens_collection, stream_of=settings.stream_of
    )
    database = settings.mongo_database
    place = place or f"{database}.{settings.mongo_resume_tokens_collection}"
    places = {
        name: place.replace("*", name) for name in map(settings.key_of, settings.selections.names)
    }
    async with connected_stream(settings, "mnc migrate", timeout_s) as api:
        await mongo.check()  # the calls below may wait much longer for a server
        earlier = {it: await earlier_tokens(mongo, it) for it in dict.fromkeys(places.values())}
        last = partial(last_published, api.session, database=database, timeout_s=timeout_s)
        positions = []
        for name in places:
            published = await last(name, streams=earlier_streams) if earlier_streams else None
            event, own = await _positions(settings, name, api=api, store=store)
            positions.append(KnownPositions(name, earlier[places[name]], published, event, own))
        source = MongoChangeSource(mongo, options=CaptureOptions(full_document="off"))
        lost = await lost_positions(source, positions)
        plan = {known.collection: decide(known, lost) for known in positions}
        if is_applied and not any(decision.word == "refuse" for decision in plan.values()):
            stream = JetStream.of(settings, api.stream, api.session)
            await stream.ensure()
            for name, decision in plan.items():
                if decision.token is not None:
                    await take_over(settings, name, decision.token, stream=stream, store=store)
    await mongo.close()
    return plan


async def _positions(
    settings: Settings, collection: str, *, api: StreamApi, store: MongoCheckpointStore
) -> tuple[ResumeToken | None, ResumeToken | None]:
    """Return the tokens for `KnownPositions.event` and `KnownPositions.own`."""
    document = await store.load(settings.namespace_of(collection))
    event, own = None, resume_from(None, document)
    with suppress(StreamMissingError):
        last = await last_positions(
            api, settings.subjects_of(api.stream), collection, search=Search.EVENT
        )
        event = last.event
        if document is not None or last.marker is not None:
            own = resume_from(last.fenced_by_marker, document)
    return event.position.token if event else None, own.position.token if own else None


# --- the decision --------------------------------------------------------------------------------


class KnownPositions(NamedTuple):
    """A collection's positions from all sources."""

    collection: str
    earlier: EarlierTokens
    published: ResumeToken | None
    """The last event in the earlier connector's own stream; None without `--published-to`."""
    event: ResumeToken | None
    """The collection's last event in the stream, from either connector."""
    own: ResumeToken | None
    """Where `mnc serve` would continue; None if it has never watched the collection."""


class Decision(NamedTuple):
    """Where a collection continues, and why."""

    word: Literal["take over", "keep", "refuse"]
    """The outcome, as it is printed.

    `take over` stores `token` as the position. `keep` leaves mnc's existing position, which is
    equivalent. `refuse` changes nothing, because events might be lost or duplicated, so an operator
    has to decide.
    """
    found: str
    remedy: str = ""
    token: ResumeToken | None = None
    """The token of the event after which mnc takes over. MongoDB can still resume from it."""


def candidates(positions: Iterable[KnownPositions]) -> set[ResumeToken]:
    """Return the tokens that `decide` may choose from."""
    return {
        token
        for known in positions
        for token in (known.earlier.newest, known.published, known.event, known.own)
        if token is not None
    }


def decide(known: KnownPositions, lost: _Lost) -> Decision:
    """Decide where a collection continues."""
    earlier, event, own = known.earlier, known.event, known.own
    if earlier.unreadable:
        return Decision(
            "refuse",
            found=f"{earlier.unreadable} of the {earlier.documents} documents in {earlier.place} "
            "have no resume token in `value`",
            remedy="check --tokens; if the earlier connector didn't write these documents, remove "
            "them",
        )
    if earlier.newest is None:
        return Decision(
            "refuse",
            found=f"there is no resume token in {earlier.place}",
            remedy="check --tokens and MONGO_URI; if the earlier connector never published an "
            "event of this collection, leave it out of MONGO_WATCH_COLLECTIONS for this command",
        )
    start, found = _start(known, earlier.newest, lost)
    if own is None or (own in lost and own <= start):
        if start in lost:
            return Decision("refuse", lost[start].message, _AFTER_A_LOSS)
        return Decision("take over", found, token=start)
    return _keep(own, start, event, lost)


_AFTER_A_LOSS = (
    "the events in between are lost: `mnc check` shows the oplog window, and "
    "docs/deployment.md explains how to continue from now"
)


def _start(known: KnownPositions, newest: ResumeToken, lost: _Lost) -> tuple[ResumeToken, str]:
    """Return the token to continue after, and a description of it."""
    event, published = known.event, known.published
    if event is not None and (event >= newest or event not in lost):
        return event, f"after its last event in the stream, at {_time(event)}"
    if published is not None and published > newest:
        return published, f"after its last event in the earlier stream, at {_time(published)}"
    return newest, f"after the newest token in {known.earlier.place}, at {_time(newest)}"


def _keep(own: ResumeToken, start: ResumeToken, event: ResumeToken | None, lost: _Lost) -> Decision:
    """Keep mnc's position `own`, unless it is invalid or may have skipped events after `start`."""
    if own in lost:  # it is later than `start`, so it is in the future rather than too old
        return Decision("refuse", lost[own].message, lost[own].remedy)
    if own > start and event is None:
        return Decision(
            "refuse",
            found=f"mnc watches it already, from {_time(own)} on, and the earlier connector's "
            f"newest token is from {_time(start)}",
            remedy="if you have already run this command with --apply, nothing is left to do; if "
            "`mnc serve` was started before it, the events in between are missing in the stream: "
            "see docs/deployment.md",
        )
    return Decision("keep", f"mnc already has a position, at {_time(own)}")


def _time(token: ResumeToken) -> str:
    seconds = token.cluster_time.seconds
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


class StreamMovedError(MncError, kind="standing_moved"):
    """The stream has new events, so the earlier connector still publishes."""


async def lost_positions(source: MongoChangeSource, positions: Sequence[KnownPositions]) -> _Lost:
    """Return the candidate tokens that MongoDB can't resume from, each with its error.

    Raises SourceError if MongoDB fails for any other reason.
    """
    ascending = sorted(candidates(positions))
    lost = {}
    for token in ascending:
        error = await _loss(source, token)
        if error is None:
            break  # the oplog also reaches back to the later tokens
        lost[token] = error
    # A token from another cluster may be in the future.
    if ascending and (error := await _loss(source, ascending[-1])):
        lost[ascending[-1]] = error
    return lost


async def take_over(
    settings: Settings,
    name: str,
    token: ResumeToken,
    *,
    stream: JetStream,
    store: MongoCheckpointStore,
) -> None:
    """Store the token from which the next `mnc serve` continues. Safe to repeat.

    Raises StreamMovedError if the stream has later events, and CheckpointError or SinkError if a
    server fails.

    Cancellation: the checkpoint may have been written.
    """
    with closing(stream.open(name)) as writer:
        fence = await writer.read_position()
    if fence is not None and fence.position.token > token:
        raise StreamMovedError(
            f"{name}: another event was stored in the meantime",
            remedy="stop the earlier connector, and run this command again",
        )
    # All earlier changes are published, so this position must take precedence over the last event
    # in the stream.
    if fence is None:
        reached = LaneProgress(position=Position(token=token), stream_seq=NO_MESSAGE)
    else:
        reached = replace(fence.progress, position=fence.position.advance(token))
    await store.save(settings.namespace_of(name), reached)


async def _loss(source: MongoChangeSource, token: ResumeToken) -> SourceError | None:
    """Return why MongoDB can't resume from `token`, or None if it can."""
    try:
        await source.check_start(token.cluster_time)
    except (ForeignPositionError, PositionLostError) as error:
        return error
    return None


async def last_published(
    session: NatsSession, collection: str, *, streams: str, database: str, timeout_s: float
) -> ResumeToken | None:
    """Return the token of a collection's last event in an earlier connector's own stream.

    Each collection has a stream with subjects `<stream>.<operation>`. A `*` in `streams` stands for
    the collection's name in upper case. If several collections share a stream, events of one may
    hide those of another. Raises SinkError.
    """
    stream = streams.replace("*", collection.upper())
    lookup = MessageLookup(StreamApi(session, stream=stream, timeout_s=timeout_s))
    try:
        lasts = await lookup.last([f"{stream}.{name}" for name in get_args(Operation)])
        found = [await lookup.whole(last) for last in lasts if last is not None]
    except StreamMissingError as error:
        raise StreamMissingError(
            f"there is no stream {stream}", remedy="correct --published-to", code=error.code
        ) from error
    wanted = {"db": database, "coll": collection}
    events = [it for it in found if it is not None and from_json(it.payload).get("ns") == wanted]
    return max((read_event(it).token for it in events), default=None)
