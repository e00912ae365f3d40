"""`mnc pause`, `resume`, `rewind` and `snapshot`: ask a collection's owner for something.

The owner finds the request in MongoDB within seconds. So a command works from any machine, and the
request outlives the command, the owner and a restart.

On a terminal, a bar shows how far a snapshot or a rewind is; elsewhere, lines do.
"""

import math
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import click
import trio
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from mnc.cli.collection_arguments import named_collections
from mnc.cli.command_settings import SETTINGS_HELP, command_settings, watched
from mnc.cli.console import EscapingConsole
from mnc.cli.options import as_duration
from mnc.cli.output import print_json, print_line, tell
from mnc.config import Settings, parse_query
from mnc.errors import CheckpointRefusedError, CheckpointUnavailableError, MncError
from mnc.json_text import to_json
from mnc.model import Namespace
from mnc.mongo.connection import MongoConnection
from mnc.mongo.requests import MongoRequests, RequestState

_POLL_S: Final = 0.5

_LINE_S: Final = 5.0
"""How often there is a line."""

_REQUESTED: Final = "requested"
_NOT_REQUESTED: Final = "not requested"
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)

_collections = click.argument("collections", nargs=-1, required=True, metavar="COLLECTION...")
_no_wait = click.option(
    "--no-wait", is_flag=True, help="Only store the request, and don't wait until it is done."
)
_json = click.option(
    "--json", "as_json", is_flag=True, help="Print a line of JSON for each collection."
)


@click.command(epilog=SETTINGS_HELP)
@_collections
@_no_wait
@_json
def pause(collections: tuple[str, ...], *, no_wait: bool, as_json: bool) -> None:
    """Stop collections until `mnc resume`, also over restarts.

    Nothing is lost: their changes wait in MongoDB's oplog. The log warns before they
    are lost there.
    """
    request = Request(store=MongoRequests.pause, is_done=_is_paused, done="paused")
    ask(collections, request, no_wait=no_wait, as_json=as_json)


def _is_paused(state: RequestState) -> bool:
    """Return whether a collection has stopped. Raises CheckpointRefusedError if it won't."""
    if state.is_running:
        raise CheckpointRefusedError(
            "it isn't paused: somebody has resumed it, or its database was dropped meanwhile"
        )
    return state.is_paused


@click.command(epilog=SETTINGS_HELP)
@_collections
@_no_wait
@_json
def resume(collections: tuple[str, ...], *, no_wait: bool, as_json: bool) -> None:
    """Let paused collections continue where they stopped."""
    request = Request(store=MongoRequests.resume, is_done=lambda it: it.is_running, done="resumed")
    ask(collections, request, no_wait=no_wait, as_json=as_json)


def _time(_: click.Context, __: click.Parameter, value: str | None) -> datetime | None:
    """Read a time; without an offset, it is in the local time zone."""
    if value is None:
        return None
    try:
        return datetime.fromisoformat(value).astimezone(UTC)
    except (ValueError, OverflowError):
        raise click.BadParameter("write it as in 2026-03-02T09:14, or with Z for UTC") from None


@click.command(epilog=SETTINGS_HELP)
@_collections
@click.option("--to", metavar="TIME", callback=_time, help="Begin at this time.")
@click.option(
    "--ago", metavar="DURATION", callback=as_duration, help="Begin this long ago: 20m, 2h."
)
@_no_wait
@_json
def rewind(
    collections: tuple[str, ...],
    to: datetime | None,
    ago: timedelta | None,
    *,
    no_wait: bool,
    as_json: bool,
) -> None:
    """Publish all changes since an earlier time again, in order and once.

    Their messages have the header Mnc-Rewind. New changes follow after them.
    """
    if (to is None) == (ago is None):
        raise click.UsageError("say since when, with either --to or --ago")
    if to is not None:
        # East of Greenwich, 1970-01-01 in local time is up to 14 hours before the Unix epoch.
        if not _EPOCH - timedelta(days=1) < to <= datetime.now(UTC):
            raise click.BadParameter("it lies in the future, or before 1970", param_hint="--to")
        to = max(to, _EPOCH)
    store = partial(MongoRequests.rewind, to=to or ago or timedelta())
    request = Request(store=store, is_done=_is_rewound, done="published again", needs_idle=True)
    ask(collections, request, no_wait=no_wait, as_json=as_json)


def _is_rewound(state: RequestState) -> bool:
    """Return whether a rewind is complete. Raises CheckpointRefusedError if it never will be."""
    if not state.is_copying and state.rewind_error:
        raise CheckpointRefusedError(state.rewind_error)
    return not state.is_copying


def _query(_: click.Context, __: click.Parameter, value: str) -> str:
    try:
        return value if value and parse_query(value) else ""
    except ValueError as error:
        raise click.BadParameter(str(error)) from error


@click.command(epilog=SETTINGS_HELP)
@_collections
@click.option(
    "--where",
    metavar="QUERY",
    default="",
    callback=_query,
    help='Only publish documents that match a query, as in \'{"country": "FR"}\'.',
)
@click.option(
    "--documents-per-s",
    type=click.IntRange(min=0),
    metavar="N",
    help="How fast to read, also for the snapshot in progress; 0 is as fast as can be.  "
    "[default: MONGO_SNAPSHOT_DOCUMENTS_PER_S]",
)
@click.option("--status", "shows_status", is_flag=True, help="Only show the progress.")
@click.option("--cancel", is_flag=True, help="End the snapshot or the rewind in progress.")
@click.option(
    "--wait/--no-wait", help="Wait until it is done, or only store the request, as by default."
)
@_json
def snapshot(
    collections: tuple[str, ...],
    where: str,
    documents_per_s: int | None,
    *,
    shows_status: bool,
    cancel: bool,
    wait: bool,
    as_json: bool,
) -> None:
    """Publish the existing documents of collections, as events with the operation `read`.

    Name a collection as in MONGO_WATCH_COLLECTIONS: with its database, unless that is the one in
    MONGO_URI.

    The command stores a request in MongoDB, and the instance that owns the collection begins the
    snapshot within seconds. Changes are published meanwhile.
    """
    if (cancel or shows_status) and (where or documents_per_s is not None):
        raise click.UsageError("--cancel and --status don't go with --where or --documents-per-s")
    if shows_status:
        settings = command_settings()
        trio.run(_show_status, settings, named_collections(settings, collections), as_json)
        return
    make = partial(MongoRequests.snapshot, where=where, documents_per_s=documents_per_s)
    request = Request(
        store=_cancel if cancel else make,
        done="cancelled" if cancel else "published",
        counts_documents=not cancel,
        needs_idle=bool(where),
    )
    ask(collections, request, no_wait=not wait, as_json=as_json)


async def _cancel(requests: MongoRequests, namespace: Namespace) -> bool:
    """Request the end of a snapshot or a rewind, and say what follows."""
    state = await requests.state(namespace)
    if state is not None and state.is_rewinding:
        tell(
            f"{namespace}: unless only inserts are published, a snapshot follows, so that the last "
            "message of each document is its latest version; if you cancel that, too, old versions "
            "remain"
        )
    return await requests.cancel(namespace)


async def _show_status(
    settings: Settings, collections: Mapping[str, Namespace], as_json: bool
) -> None:
    async with _open_requests(settings) as requests:
        for name, namespace in collections.items():
            state = await requests.state(namespace)
            is_copying = state is not None and state.is_copying
            if as_json:
                found = {
                    "collection": str(namespace),
                    "state": "copying" if is_copying else "idle",
                    "documents": state.copied if state else 0,
                    "estimated": state.estimated if state else None,
                }
                print_json(to_json(found))
                continue
            progress = _progress(state) if state and is_copying else "no snapshot"
            print_line(f"{name}: {progress}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """Something to ask of the owners of collections."""

    store: Callable[[MongoRequests, Namespace], Awaitable[bool]]
    """Stores it for a collection, and returns whether that is watched."""
    is_done: Callable[[RequestState], bool] = lambda state: not state.is_copying
    """Raises CheckpointRefusedError if it never will be."""
    done: str = "done"
    """What to report then."""
    counts_documents: bool = False
    """Whether to report how many documents were published, too."""
    needs_idle: bool = False
    """Whether no collection may have a snapshot or a rewind in progress."""


def ask(collections: Sequence[str], request: Request, *, no_wait: bool, as_json: bool) -> None:
    """Carry out a request for each of `collections`, and print what has become of it."""
    settings = command_settings()
    keys = list(named_collections(settings, collections))

    def report(namespace: Namespace, state: str, documents: int | None = None) -> None:
        found: dict[str, object] = {"collection": str(namespace), "state": state}
        if documents is not None:
            found["documents"] = documents
            state += f" {documents:,} document{'' if documents == 1 else 's'}"
        name = namespace.key(home=settings.mongo_database)
        if as_json:
            print_json(to_json(found))
        else:
            print_line(f"{name}: {state}")

    trio.run(partial(carry_out, settings, keys, request, no_wait=no_wait, report=report))


async def carry_out(
    settings: Settings,
    collections: Sequence[str],
    request: Request,
    *,
    no_wait: bool = False,
    report: Callable[[Namespace, str, int | None], None] = lambda *_: None,
) -> None:
    """Store a request for each of `collections`, and wait until all are done.

    If one collection has to be refused, nothing is requested. `report` is called with the state of
    each collection, after an error in the middle, too, but not if nothing was requested.

    Raises ConfigError if a collection isn't among the watched ones, and CheckpointError or an
    ExceptionGroup of them.
    """
    names = {namespace: key for key, namespace in watched(settings, collections).items()}
    states = dict.fromkeys(names, _NOT_REQUESTED)  # of those that weren't reported yet
    async with _open_requests(settings) as requests:
        store = await _check(requests, names, request, settings)

        def is_done(state: RequestState) -> bool:
            if store not in {None, state.store}:
                raise _dropped()
            return request.is_done(state)

        try:
            for namespace, name in names.items():
                try:
                    is_watched = await request.store(requests, namespace)
                except CheckpointUnavailableError:
                    states[namespace] = "maybe requested"
                    raise
                if not is_watched:
                    raise _unwatched(name, settings.stream_of(namespace))
                states[namespace] = _REQUESTED
            for namespace, name in names.items():
                state = await requests.state(namespace)
                if state is not None and state.is_paused and not is_done(state):
                    tell(f"{name} is paused, so this waits for `mnc resume`")
            for namespace, name in names.items():
                if no_wait:
                    report(namespace, _REQUESTED, None)
                else:
                    state = await _wait(requests, namespace, name, is_done)
                    published = state.published if request.counts_documents else None
                    report(namespace, request.done, published)
                del states[namespace]
        except MncError:
            if set(states.values()) != {_NOT_REQUESTED}:
                for namespace, become in states.items():
                    report(namespace, become, None)
            raise


async def _check(
    requests: MongoRequests, names: Mapping[Namespace, str], request: Request, settings: Settings
) -> str | None:
    """Return the id of the token documents. Raises an ExceptionGroup of the refusals, if any."""
    refusals, store = [], None
    for namespace, name in names.items():
        state = await requests.state(namespace)
        if state is None:
            refusals.append(_unwatched(name, settings.stream_of(namespace)))
            continue
        store = state.store
        if request.needs_idle and state.is_copying:
            problem = f"{name} has a snapshot or a rewind in progress"
            remedy = "wait until it has ended; `mnc status` shows how far it is"
            refusals.append(CheckpointRefusedError(problem, remedy=remedy))
    if refusals:
        if len(names) > 1:
            tell("nothing was requested")
        raise ExceptionGroup("nothing was requested", refusals)
    return store


def _unwatched(name: str, stream: str) -> CheckpointRefusedError:
    return CheckpointRefusedError(
        f"{name} isn't watched for stream {stream} yet",
        remedy="start `mnc serve` first; with MONGO_SNAPSHOT=initial, it also publishes the "
        "existing documents",
    )


async def _wait(
    requests: MongoRequests,
    namespace: Namespace,
    name: str,
    is_done: Callable[[RequestState], bool],
) -> RequestState:
    """Wait until a request is done, show the progress, and say so if the owner doesn't answer.

    Raises CheckpointError if it never will be.
    """
    ask_at = trio.current_time() + 10.0  # then the command says what it waits for
    with _shown_progress(name) as show:
        while (state := await requests.state(namespace)) is not None:
            if is_done(state):
                return state
            show(state)
            if trio.current_time() >= ask_at:
                ask_at = math.inf
                if not (state.copied or state.is_paused):
                    text = "is `mnc serve` running? The request is stored, so you can stop waiting"
                    tell(f"{name} hasn't answered yet: {text}")
            await trio.sleep(_POLL_S)
    raise _dropped()


def _dropped() -> CheckpointRefusedError:
    return CheckpointRefusedError(
        "the request was dropped with the database of the token documents", remedy="ask again"
    )


@asynccontextmanager
async def _open_requests(settings: Settings) -> AsyncIterator[MongoRequests]:
    mongo = MongoConnection.of(settings, app_name="mnc")
    yield MongoRequests(
        mongo, collection=settings.mongo_resume_tokens_collection, stream_of=settings.stream_of
    )
    await mongo.close()


@contextmanager
def _shown_progress(name: str) -> Iterator[Callable[[RequestState], None]]:
    """Return a function that shows the progress of a collection on stderr."""
    if sys.stderr.isatty():
        title, left = TextColumn("{task.description}", markup=False), TextColumn("left:")
        columns = (title, BarColumn(), MofNCompleteColumn(), left, TimeRemainingColumn())
        with Progress(*columns, console=EscapingConsole(stderr=True), transient=True) as bars:
            bar = bars.add_task(name, total=None)
            yield lambda state: bars.update(bar, completed=state.copied, total=state.estimated)
        return
    next_line_at = time.monotonic() + _LINE_S

    def show(state: RequestState) -> None:
        nonlocal next_line_at
        if state.copied and time.monotonic() >= next_line_at:
            next_line_at += _LINE_S
            tell(f"{name}: {_progress(state)}")

    yield show


def _progress(state: RequestState) -> str:
    total = "" if state.estimated is None else f" of about {state.estimated:,}"
    return f"{state.copied:,}{total} stored so far"
