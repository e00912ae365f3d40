"""`mnc tail`: follow the events in the stream."""

import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial

import click
import trio
from rich.console import Console

from mnc.cli.shared import (
    as_key,
    command_settings,
    connected_stream,
    nats_settings,
    run_until_signal,
    watched,
)
from mnc.config import Settings, load_settings
from mnc.encode.document_id import ids_written_as
from mnc.encode.subject import StreamSubjects, all_events
from mnc.errors import ConfigError, SinkError
from mnc.model import Namespace, StreamSeq
from mnc.nats.large_payloads import CompleteMessages
from mnc.nats.position_markers import LastPositions, is_about, last_positions
from mnc.nats.session import NatsSession
from mnc.nats.stream_api import StreamApi, StreamMessage
from mnc.nats.stream_config import disjoint
from mnc.nats.tail import MessageSource, StreamFollower
from mnc.terminal import (
    DocumentMessages,
    Output,
    ReadSubject,
    SelectedMessages,
    ShownEvent,
    event_table,
    follow,
    json_line,
    plain_line,
)

_FIRST = StreamSeq(1)
_ANSWER_S = 5.0


def _start(_: click.Context, __: click.Parameter, value: str) -> StreamSeq | None:
    """Return the first sequence number; None means now."""
    if value == "now":
        return None
    if value == "start":
        return _FIRST
    if value.isdecimal() and int(value) >= _FIRST:
        return StreamSeq(int(value))
    raise click.BadParameter("allowed are start, now, or a stream sequence of at least 1")


@click.command()
@click.option(
    "--from",
    "start",
    metavar="start|now|SEQUENCE",
    default="now",
    show_default=True,
    callback=_start,
    help="Where to begin in the stream.",
)
@click.option(
    "--collection",
    metavar="NAME",
    callback=as_key,
    help="Only show this collection. Write DATABASE.NAME if its database isn't the one in "
    "MONGO_URI, or if its name contains a dot.",
)
@click.option(
    "--id",
    "document_id",
    metavar="ID",
    help="Only show the document with this _id, such as 42, ann or 65f0c0ffee65f0c0ffee65f0. "
    """ObjectId("...") and {"$oid": "..."} work, too. If it may have several types, all count.""",
)
@click.option("--until-now", is_flag=True, help="End at what the stream has now.")
@click.option("--count", type=click.IntRange(min=1), help="End after this many events.")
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

    For each event the command prints when it was stored, its collection, operation and document id,
    and its lag behind the write in MongoDB. On a terminal these are columns; elsewhere they are
    separated by tabs, with the lag in milliseconds. If the server is down or the stream doesn't
    exist yet, the command waits.

    For the history of a document, use --from start --until-now --id ID.
    """
    if until_now and start is None:
        raise click.UsageError("--until-now shows nothing without --from")
    settings = command_settings(nats_settings)
    stream = settings.nats_stream_name
    subjects = settings.subjects_of(stream)
    filters: Sequence[str] = all_events(stream) if collection is None else subjects.of(collection)
    wants: Callable[[StreamMessage], bool] | None = None
    if start is not None and collection is not None:
        last = trio.run(_last_positions, settings, subjects, collection)
        if last is not None and last.marker is not None and last.earlier:
            filters = disjoint([*filters, *last.earlier])
            database = last.marker.position.database or ""  # MONGO_URI may not be set
            _, _, name = collection.rpartition(f"{database}.")
            namespace = Namespace(database=database, collection=name)
            wants = partial(is_about, namespace=namespace)
    if document_id is not None:
        messages = DocumentMessages(ids_written_as(document_id), subjects)
        filters, wants = messages.filters(collection), messages.has
    session = NatsSession(settings.nats_servers, name="mnc tail", security=settings)
    follower = StreamFollower(
        session, stream=stream, subject_filters=filters, start=start, until_now=until_now
    )
    source: MessageSource = follower
    if wants is not None:
        source = SelectedMessages(source=follower, wants=wants)
    if as_json:  # no other form shows the payload
        source = CompleteMessages(source, session)
    return trio.run(
        run_until_signal,
        partial(
            _tail,
            session,
            source,
            subjects.read,
            form=_form(as_json=as_json),
            count=count,
            until_now=until_now,
            why_quiet=partial(_why_quiet, session, subjects, collection),
        ),
    )


async def _last_positions(
    settings: Settings, subjects: StreamSubjects, collection: str
) -> LastPositions | None:
    """Return what the stream says of a collection, or None if it can't be read."""
    last = None
    try:
        async with connected_stream(settings, "mnc tail", _ANSWER_S) as api:
            last = await last_positions(api, subjects, collection)
    except* SinkError:
        pass  # `follow` tells it
    return last


def _form(*, as_json: bool) -> Callable[[Sequence[ShownEvent]], str]:
    """Return a function that formats events as JSON, as columns on a terminal, or as lines."""
    if as_json:
        return lambda events: "".join(f"{json_line(event)}\n" for event in events)
    if not sys.stdout.isatty():
        return lambda events: "".join(f"{plain_line(event)}\n" for event in events)
    console = Console()

    def columns(events: Sequence[ShownEvent]) -> str:
        with console.capture() as captured:
            console.print(event_table(events, today=datetime.now().astimezone()))
        return captured.get()

    return columns


async def _why_quiet(session: NatsSession, subjects: StreamSubjects, collection: str | None) -> str:
    """Say why there may never be events of a collection, or return an empty text."""
    if collection is None:
        return ""
    with suppress(ConfigError):  # commands for NATS don't need the settings for MongoDB
        settings = load_settings(os.environ)
        try:
            watched(settings, [collection])
        except ConfigError as error:
            return str(error)
    api = StreamApi(session, stream=subjects.stream, timeout_s=_ANSWER_S)
    with suppress(SinkError):  # `follow` tells it
        if not any(await api.last_messages(subjects.of(collection))):
            return f"stream {subjects.stream} has no events of {collection} yet"
    return ""


async def _tail(
    session: NatsSession,
    source: MessageSource,
    read_subject: ReadSubject,
    *,
    form: Callable[[Sequence[ShownEvent]], str],
    count: int | None,
    until_now: bool,
    why_quiet: Callable[[], Awaitable[str]],
) -> None:
    """Print events, at most `count` if that isn't None.

    If nothing comes at first, `why_quiet` may know the reason.
    """
    output = Output(sys.stdout.fileno(), encoding=sys.stdout.encoding)
    left, is_first, has_shown = count, True, False

    async def show(events: Sequence[ShownEvent]) -> bool:
        nonlocal left, is_first, has_shown
        if is_first and not events and (reason := await why_quiet()):
            await notice(reason)
        is_first = False
        output.check_reader()
        if events := events[:left]:
            has_shown = True
            await output.write(form(events))
        if left is not None:
            left -= len(events)
        return left != 0 and not (until_now and source.is_at_end)

    async def notice(sentence: str) -> None:
        click.echo(f"mnc: {sentence}", err=True)

    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        await follow(
            source,
            read_subject=read_subject,
            show=show,
            notice=notice,
            last_error=lambda: session.last_error,
        )
        nursery.cancel_scope.cancel()
    if until_now and not has_shown:
        await notice("there are no such events")
