"""`mnc rewind`: republishes the changes since an earlier time."""

from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final

import click

from mnc.commands.cli.command_settings import SETTINGS_HELP
from mnc.commands.cli.options import as_duration, as_time
from mnc.commands.cli.requests import (
    Request,
    collections_argument,
    is_backfilled,
    json_option,
    no_wait_option,
    submit,
)
from mnc.errors import CheckpointRefusedError
from mnc.mongo.checkpoints.requests import MongoRequests, RequestState

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


@click.command(epilog=SETTINGS_HELP)
@collections_argument
@click.option(
    "--to",
    metavar="TIME",
    callback=as_time,
    help="Rewind to this time, such as 2026-03-02T09:14 (local) or 2026-03-02T09:14Z.",
)
@click.option(
    "--ago",
    metavar="DURATION",
    callback=as_duration,
    help="Rewind by this long, such as 20m or 2h.",
)
@no_wait_option
@json_option
def rewind(
    collections: tuple[str, ...],
    to: datetime | None,
    ago: timedelta | None,
    *,
    no_wait: bool,
    as_json: bool,
) -> None:
    """Republish all changes since an earlier time, in order.

    The oplog must still cover that time. Republished messages have the header Mnc-Rewind, and new
    changes are published after them.
    """
    if (to is None) == (ago is None):
        raise click.UsageError("specify either --to or --ago")
    if to is not None:
        # East of Greenwich, 1970-01-01 in local time is up to 14 hours before the Unix epoch.
        if not _EPOCH - timedelta(days=1) < to <= datetime.now(UTC):
            raise click.BadParameter("the time is in the future, or before 1970", param_hint="--to")
        to = max(to, _EPOCH)
    store = partial(MongoRequests.rewind, to=to or ago or timedelta())
    request = Request(
        store=store,
        is_done=_is_rewound,
        done="published again",
        republishes=True,
        needs_idle=lambda _: True,
    )
    submit(collections, request, no_wait=no_wait, as_json=as_json)


def _is_rewound(state: RequestState) -> bool:
    """Return whether a rewind is complete. Raises CheckpointRefusedError if it has failed."""
    if not state.is_copying and state.rewind_error:
        raise CheckpointRefusedError(state.rewind_error)
    return is_backfilled(state)
