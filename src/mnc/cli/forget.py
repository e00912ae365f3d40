"""`mnc forget`: discards a collection's position, so that it starts over like a new collection.

The command only stores a request. The collection's owner carries it out as a fenced write, like any
other request, so no instance has to stop and no event has to be removed from the stream.
"""

import sys
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Final

import click
import trio

from mnc.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.cli.output import print_json, print_line, tell
from mnc.config import Settings
from mnc.errors import CheckpointRefusedError
from mnc.json_text import to_json
from mnc.model import Namespace
from mnc.mongo.connection import MongoConnection
from mnc.mongo.requests import MongoRequests, RequestState

_POLL_S: Final = 0.25

_WAIT_S: Final = 15.0
"""How long to wait for an owner. Owners poll for requests every three seconds."""


@click.command(epilog=SETTINGS_HELP)
@click.argument("collections", nargs=-1, required=True, metavar="COLLECTION...")
@click.option("--yes", "-y", "is_confirmed", is_flag=True, help="Don't ask for confirmation.")
@click.option(
    "--no-wait", is_flag=True, help="Submit the request without waiting for it to complete."
)
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON for each collection.")
def forget(
    collections: tuple[str, ...], *, is_confirmed: bool, no_wait: bool, as_json: bool
) -> None:
    """Discard the position of collections, so that they start over like new ones.

    Changes that are not published yet are skipped, and a pause, a snapshot or a rewind ends. The
    published events stay in the stream. The command lists what will be lost, and asks for
    confirmation.

    A running connector carries this out within seconds. A collection that isn't watched at the
    moment starts over when a connector next watches it.
    """
    settings = command_settings()
    home = settings.mongo_database
    named = {it.key(home=home): it for it in (Namespace.of(it, home=home) for it in collections)}
    for name, state in trio.run(_states, settings, named).items():
        for loss in _losses(settings, name, state):
            tell(f"{name}: {loss}")
    if not is_confirmed:
        _confirm()
    pending = trio.run(_request, settings, named, 0.0 if no_wait else _WAIT_S)
    for name, namespace in named.items():
        outcome = "requested" if name in pending else "forgotten"
        if as_json:
            print_json(to_json({"collection": str(namespace), "state": outcome}))
        else:
            print_line(f"{name}: {outcome}")
        if name in pending and not no_wait:
            tell(f"{name} starts over as soon as `mnc serve` watches it; the request is stored")


def _confirm() -> None:
    """Ask for confirmation on standard error. Raises ClickException unless the answer is yes."""
    print_line("Forget? [y/N]", err=True)
    answer = sys.stdin.readline() if sys.stdin else ""
    if answer.strip().lower() not in {"y", "yes"}:
        hint = "" if answer else "; in a script, confirm with --yes"
        raise click.ClickException(f"nothing was forgotten{hint}")


def _losses(settings: Settings, name: str, state: RequestState) -> Iterator[str]:
    """Yield the consequences of forgetting a collection, one sentence each."""
    own = settings.for_collection(name)
    since = "its position"
    if state.reached is not None:
        since += f", {datetime.fromtimestamp(state.reached.seconds, UTC):%Y-%m-%dT%H:%M:%SZ},"
    yield f"changes after {since} that are not published yet will be lost"
    if not state.is_running:
        yield "its pause will end"
    if state.is_copying:
        yield "its snapshot or rewind will be cancelled"
    if own.takes_snapshots:
        yield "a snapshot will publish all of its documents again"
    else:
        yield "consumers that replicate it may be out of date until you run `mnc snapshot`"
    yield f"its published events stay in stream {own.nats_stream_name}"


def _open(settings: Settings) -> tuple[MongoConnection, MongoRequests]:
    mongo = MongoConnection.of(settings, app_name="mnc")
    return mongo, MongoRequests.of(settings, mongo)


async def _states(settings: Settings, named: Mapping[str, Namespace]) -> Mapping[str, RequestState]:
    """Return each collection's state. Raises CheckpointError, also for a missing checkpoint."""
    mongo, requests = _open(settings)
    states = {}
    for name, namespace in named.items():
        state = await requests.state(namespace)
        if state is None:
            raise _no_checkpoint(settings, name)
        states[name] = state
    await mongo.close()
    return states


async def _request(settings: Settings, named: Mapping[str, Namespace], wait_s: float) -> set[str]:
    """Store the requests, and return the collections whose request is still pending.

    Waits up to `wait_s`, but only for watched collections, because the others have no owner.
    """
    mongo, requests = _open(settings)
    for name, namespace in named.items():
        if not await requests.forget(namespace):
            raise _no_checkpoint(settings, name)
    pending, deadline = set(named), trio.current_time() + wait_s
    while watched := [it for it in pending if settings.selections.wants(it)]:
        if trio.current_time() >= deadline:
            break
        await trio.sleep(_POLL_S)
        for name in watched:
            state = await requests.state(named[name])
            if state is None or not state.is_forgetting:
                pending.remove(name)
    await mongo.close()
    return pending


def _no_checkpoint(settings: Settings, name: str) -> CheckpointRefusedError:
    return CheckpointRefusedError(
        f"{name} has no checkpoint for stream {settings.for_collection(name).nats_stream_name}",
        remedy="check its name; `mnc serve` writes a checkpoint for each collection that it "
        "watches, even if the collection can't continue",
    )
