"""`mnc tail`: follow the events in the stream."""

import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial

import click
import trio

from mnc.commands.cli.async_output import Output
from mnc.commands.cli.command_settings import command_settings, nats_settings, why_not_in_stream
from mnc.commands.cli.console import EscapingConsole
from mnc.commands.cli.event_format import event_table, history_lines, json_line, plain_line
from mnc.commands.cli.nats_connection import connected_stream
from mnc.commands.cli.options import collection_option
from mnc.commands.cli.output import tell
from mnc.commands.cli.signals import run_until_signal
from mnc.commands.tail.filters import DocumentMessages, SelectedMessages
from mnc.commands.tail.follow import next_events
from mnc.config import Settings
from mnc.encode.dead_letter import CAUSE_HEADER
from mnc.encode.document_id import ids_written_as
from mnc.encode.subject import StreamSubjects, all_events
from mnc.errors import NatsError, NatsUnavailableError, StreamMissingError
from mnc.model import StreamSeq
from mnc.nats.buckets.complete_messages import CompleteMessages
from mnc.nats.config.subject_patterns import disjoint
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi, StreamMessage
from mnc.nats.markers.event_location import EventLocation, locate_changed_subjects, locate_events
from mnc.nats.read.event_parsing import ShownEvent
from mnc.nats.read.lookup import MessageLookup
from mnc.nats.read.tail import MessageSource, StreamFollower
from mnc.support.formatting import format_names

_ANSWER_S = 5.0


def _start(_: click.Context, __: click.Parameter, value: str) -> StreamSeq | None:
    """Return the first sequence number; None means now."""
    if value == "now":
        return None
    if value == "start":
        return StreamSeq(1)
    if value.isdecimal() and int(value) >= 1:
        return StreamSeq(int(value))
    raise click.BadParameter("expected start, now, or a stream sequence of at least 1")


@click.command()
@click.option(
    "--from",
    "start",
    metavar="start|now|SEQUENCE",
    default="now",
    show_default=True,
    callback=_start,
    help="Where to start in the stream.",
)
@collection_option("Only show this collection.")
@click.option(
    "--id",
    "document_id",
    metavar="ID",
    help="Only show the document with this _id, such as 42, ann or 65f0c0ffee65f0c0ffee65f0. "
    """ObjectId("...") and {"$oid": "..."} work, too. 42 matches both the number and the string.""",
)
@click.option("--until-now", is_flag=True, help="Exit at the current end of the stream.")
@click.option("--count", type=click.IntRange(min=1), help="Exit after this many events.")
@click.option("--json", "as_json", is_flag=True, help="Print each event as a line of JSON.")
def tail(
    start: StreamSeq | None,
    collection: str | None,
    document_id: str | None,
    count: int | None,
    *,
    until_now: bool,
    as_json: bool,
) -> int:
    """Follow the events in the stream NATS_STREAM_NAME on NATS_SERVER_URL.

    Prints the time at which each event was stored, its collection, operation and document id, and
    its lag behind the write in MongoDB. Piped, the fields are separated by tabs, and the lag is in
    milliseconds. If NATS is down or the stream doesn't exist yet, the command waits.

    For the history of a document, use --from start --until-now --id ID. On a terminal, --id also
    shows each event's sequence number and changed fields.
    """
    if until_now and start is None:
        raise click.UsageError(
            "--until-now shows nothing without --from, which sets where to begin"
        )
    settings = command_settings(nats_settings)
    stream = settings.nats_stream_name
    subjects = settings.subjects_of(stream)
    filters: Sequence[str] = all_events(stream)
    # Only old events can have the subjects of an earlier NATS_SUBJECT.
    find = partial(_find, settings, subjects, collection, waits=until_now)
    if collection is None and len(settings.streams) > 1:
        others = format_names(settings.streams[1:])
        tell(f"showing stream {stream}; for {others}, set NATS_STREAM_NAME to that stream's name")
    is_filtered = collection is not None or document_id is not None
    found = trio.run(find) if is_filtered and start is not None else ()
    changed = [location for location in found if location.subject_has_changed]
    dead_letters: Sequence[str] = ()
    of_document: Sequence[str] = ()
    conditions = list[Callable[[StreamMessage], bool]]()
    if collection is not None:
        location = found[0] if found else EventLocation.assumed(subjects, collection)
        dead_letters = location.dead_letter_filters
        filters = [*location.filters, *dead_letters]
        conditions.append(partial(_belongs_to, location))
    if document_id is not None:
        messages = DocumentMessages(ids_written_as(document_id), subjects, changed)
        filters = disjoint([*messages.filters(collection), *dead_letters])
        of_document = messages.exact_filters(collection)
        conditions.append(messages.has)
    session = NatsSession(settings.nats_servers, name="mnc tail", security=settings)
    follower = StreamFollower(
        session,
        stream=stream,
        subject_filters=filters,
        start=start,
        until_now=until_now,
        document_filters=of_document,
    )
    source: MessageSource = follower
    for wants in conditions:
        source = SelectedMessages(source, wants)
    if as_json or (document_id is not None and sys.stdout.isatty()):  # these need the payload
        source = CompleteMessages(source, session)
    show = partial(_show, session, source, subjects, collection, count or sys.maxsize)
    format_events = _formatter(as_json=as_json, is_history=document_id is not None)
    return trio.run(
        run_until_signal, partial(show, format_events=format_events, until_now=until_now)
    )


def _belongs_to(location: EventLocation, message: StreamMessage) -> bool:
    """Return whether a message that a collection's filters select is from that collection."""
    if CAUSE_HEADER in message.headers:
        return location.has_dead_letter(message)
    return not location.subject_has_changed or location.has(message)


async def _show(
    session: NatsSession,
    source: MessageSource,
    subjects: StreamSubjects,
    collection: str | None,
    count: int,
    *,
    format_events: Callable[[Sequence[ShownEvent]], str],
    until_now: bool,
) -> None:
    """Print at most `count` events."""
    output = Output(sys.stdout.fileno(), encoding=sys.stdout.encoding)
    read = partial(next_events, source, subjects.read, _notice, lambda: session.last_error)
    shown = 0
    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        events = await read()
        if not events and (reason := await _why_quiet(session, subjects, collection)):
            tell(reason)
        while True:
            output.check_reader()
            if events := events[: count - shown]:
                shown += len(events)
                await output.write(format_events(events))
            if shown == count or (until_now and source.is_at_end):
                break
            events = await read()
        nursery.cancel_scope.cancel()
    if until_now and not shown:
        tell("there are no such events")


async def _notice(sentence: str) -> None:
    tell(sentence)


async def _find(
    settings: Settings, subjects: StreamSubjects, collection: str | None, *, waits: bool
) -> Sequence[EventLocation]:
    """Locate the events of `collection`, or else of all collections whose subject has changed.

    A filter that is built from the current subjects would miss events under earlier settings.
    The result is empty if NATS can't tell. With `waits`, an outage of NATS is waited out, so that a
    complete history is printed or none.
    """
    found: Sequence[EventLocation] | None = None
    has_told = False
    while found is None:
        try:
            async with connected_stream(settings, "mnc tail", _ANSWER_S) as api:
                if collection is None:
                    found = await locate_changed_subjects(api, subjects)
                else:
                    found = [await locate_events(api, subjects, collection)]
        except* StreamMissingError:
            found = ()  # `next_events` waits until the stream exists
        except* NatsError as errors:
            if not (waits and errors.subgroup(NatsUnavailableError)):
                tell(
                    "the position markers can't be read, so events published with an earlier "
                    "NATS_SUBJECT are omitted"
                )
                found = ()
            elif not has_told:
                tell(f"waiting: {errors.exceptions[0]}")
                has_told = True
        if found is None:
            await trio.sleep(1)
    return found


def _formatter(*, as_json: bool, is_history: bool) -> Callable[[Sequence[ShownEvent]], str]:
    """Return a function that formats events as JSON, as columns on a terminal, or as lines."""
    if as_json:
        return lambda events: "".join(f"{json_line(event)}\n" for event in events)
    if not sys.stdout.isatty():
        return lambda events: "".join(f"{plain_line(event)}\n" for event in events)
    console = EscapingConsole()

    def columns(events: Sequence[ShownEvent]) -> str:
        today = datetime.now().astimezone()
        parts = (
            history_lines(events, today=today) if is_history else [event_table(events, today=today)]
        )
        with console.capture() as captured:
            for part in parts:
                console.print(part)
        return captured.get()

    return columns


async def _why_quiet(session: NatsSession, subjects: StreamSubjects, collection: str | None) -> str:
    """Return why a collection shows no events: it isn't published here, or has none yet.

    Returns an empty string if neither is known to apply.
    """
    if collection is None:
        return ""
    if reason := why_not_in_stream(collection):
        return reason
    api = StreamApi(session, stream=subjects.stream, timeout_s=_ANSWER_S)
    with suppress(NatsError):  # `next_events` reports the error
        location = await locate_events(api, subjects, collection)
        filters = [*location.filters, *location.dead_letter_filters]
        if not any(await MessageLookup(api).last(filters)):
            return f"stream {subjects.stream} has no events of {collection} yet"
    return ""
