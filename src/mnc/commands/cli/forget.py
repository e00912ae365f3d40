"""`mnc forget`: discards a collection's position, so that it starts over like a new collection.

The command only stores a request. The collection's owner carries it out as a fenced write, like any
other request, so no instance has to stop and no event has to be removed from the stream.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

import click
import trio

from mnc.commands.cli.collection_arguments import expand_globs
from mnc.commands.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.commands.cli.confirmation import confirm, yes_option
from mnc.commands.cli.output import tell
from mnc.commands.cli.requests import (
    REQUESTED,
    Request,
    collections_argument,
    json_option,
    no_wait_option,
    open_requests,
    print_outcome,
    store_and_wait,
)
from mnc.config import Settings
from mnc.errors import CheckpointRefusedError
from mnc.model import Namespace
from mnc.mongo.checkpoints.requests import MongoRequests, RequestState

_WAIT_S: Final = 15.0
"""How long to wait for an owner. Owners poll for requests every three seconds."""


@click.command(epilog=SETTINGS_HELP)
@collections_argument
@yes_option
@no_wait_option
@json_option
def forget(
    collections: tuple[str, ...], *, is_confirmed: bool, no_wait: bool, as_json: bool
) -> None:
    """Discard the position of collections, so that they start over like new ones.

    Skips the changes that are not published yet, and ends any pause, snapshot or rewind. The
    published events stay in the stream. The command lists what will be lost, and asks for
    confirmation. mnc reports the gap as a loss until you run `mnc snapshot` or `mnc dismiss`.

    A glob in quotes, such as 'tenant_*.orders', selects the matching watched collections.

    A collection that isn't watched at the moment starts over when a connector next watches it.
    """
    settings = command_settings()
    namespaces = list(
        dict.fromkeys(map(settings.namespace_of, expand_globs(settings, collections)))
    )
    for namespace, state in trio.run(_states, settings, namespaces).items():
        for loss in _losses(settings, namespace, state):
            tell(f"{settings.key_of(namespace)}: {loss}")
    if not is_confirmed:
        confirm("Forget?", otherwise="nothing was forgotten")
    outcomes = trio.run(_request, settings, namespaces, 0.0 if no_wait else _WAIT_S)
    for namespace in namespaces:
        print_outcome(settings, namespace, outcomes[namespace], None, as_json=as_json)
        if outcomes[namespace] == REQUESTED and not no_wait:
            name = settings.key_of(namespace)
            tell(f"{name} starts over as soon as `mnc serve` watches it; the request is stored")


def _losses(settings: Settings, namespace: Namespace, state: RequestState) -> Iterator[str]:
    """Yield the consequences of forgetting a collection, one sentence each."""
    own = settings.for_collection(namespace)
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
    if "snapshotEnd" not in own.operations:
        yield (
            "consumers keep the documents that MongoDB has lost or deleted meanwhile, even after a "
            "snapshot, unless you add snapshotBegin,snapshotEnd to MONGO_WATCH_OPERATIONS"
        )
    yield f"its published events stay in stream {own.nats_stream_name}"


async def _states(
    settings: Settings, namespaces: Sequence[Namespace]
) -> Mapping[Namespace, RequestState]:
    """Return each collection's state. Raises CheckpointError, also for a missing checkpoint."""
    states = {}
    async with open_requests(settings) as requests:
        for namespace in namespaces:
            state = await requests.state(namespace)
            if state is None:
                raise _no_checkpoint(settings.key_of(namespace), settings.stream_of(namespace))
            states[namespace] = state
    return states


async def _request(
    settings: Settings, namespaces: Sequence[Namespace], wait_s: float
) -> Mapping[Namespace, str]:
    """Store the requests, and return each collection's outcome after at most `wait_s`."""
    request = Request(
        store=MongoRequests.forget,
        is_done=lambda state: not state.is_forgetting,
        done="forgotten",
        no_checkpoint=_no_checkpoint,
        is_lost_with_checkpoint=False,
        shows_progress=False,
    )
    outcomes: dict[Namespace, str] = {}

    def note(namespace: Namespace, outcome: str, _documents: int | None) -> None:
        outcomes[namespace] = outcome

    async with open_requests(settings) as requests:
        await store_and_wait(settings, requests, namespaces, request, wait_s=wait_s, report=note)
    return outcomes


def _no_checkpoint(name: str, stream: str) -> CheckpointRefusedError:
    return CheckpointRefusedError(
        f"{name} has no checkpoint for stream {stream}",
        remedy="check the collection's name; every collection that `mnc serve` watches has a "
        "checkpoint, even a stopped one",
    )
