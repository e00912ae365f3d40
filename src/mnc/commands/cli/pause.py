"""`mnc pause` and `mnc resume`."""

import click

from mnc.commands.cli.command_settings import SETTINGS_HELP
from mnc.commands.cli.output import tell
from mnc.commands.cli.requests import (
    Request,
    collections_argument,
    json_option,
    no_wait_option,
    submit,
)
from mnc.errors import CheckpointRefusedError
from mnc.model import Namespace
from mnc.mongo.checkpoints.requests import MongoRequests, RequestState
from mnc.problems import Kind


@click.command(epilog=SETTINGS_HELP)
@collections_argument
@no_wait_option
@json_option
def pause(collections: tuple[str, ...], *, no_wait: bool, as_json: bool) -> None:
    """Pause publishing for collections until `mnc resume`, even across restarts.

    Their changes wait in MongoDB's oplog, so resume them within the oplog window. `mnc status`
    shows how much time is left.
    """
    request = Request(store=MongoRequests.pause, is_done=_is_paused, done="paused")
    submit(collections, request, no_wait=no_wait, as_json=as_json)


def _is_paused(state: RequestState) -> bool:
    """Return whether the pause is in force. Raises CheckpointRefusedError if it was cancelled."""
    if state.is_running:
        raise CheckpointRefusedError(
            "the collection isn't paused: the collection was resumed, or its database was "
            "dropped, while this command waited"
        )
    return state.is_paused


@click.command(epilog=SETTINGS_HELP)
@collections_argument
@no_wait_option
@json_option
def resume(collections: tuple[str, ...], *, no_wait: bool, as_json: bool) -> None:
    """Resume paused collections from where they stopped."""
    request = Request(store=_resume, is_done=lambda it: it.is_running, done="resumed")
    submit(collections, request, no_wait=no_wait, as_json=as_json)


async def _resume(requests: MongoRequests, namespace: Namespace) -> bool:
    if await requests.has_outlasted_oplog(namespace):
        tell(
            f"{namespace}: {Kind.OPLOG_OVERRUN.cause}; by default, the collection stops: "
            f"{Kind.POSITION_LOST.remedy}"
        )
    return await requests.resume(namespace)
