"""`mnc wait`: returns once every change so far is published and handled."""

from collections.abc import Collection

import click
import trio

from mnc.commands.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.commands.cli.options import timeout_option
from mnc.commands.waiting import Wait
from mnc.config import Settings
from mnc.mongo.connection.client import MongoConnection
from mnc.nats.connection.session import NatsSession


@click.command(epilog=SETTINGS_HELP)
@click.argument("workers", nargs=-1, metavar="[WORKER]...")
@click.option("--stream-only", is_flag=True, help="Don't wait for workers and consumers.")
@timeout_option("How long to wait.", default_s=60)
def wait(workers: tuple[str, ...], timeout_s: float, *, stream_only: bool) -> None:
    """Wait until every change so far is published and handled.

    Returns once the changes that MongoDB had committed before this command are in the stream, and
    each named worker or durable consumer, by default all of them, has handled these changes. After
    the timeout, the exit code is 1, and the last lines say who is behind and why.
    """
    if workers and stream_only:
        raise click.UsageError("--stream-only can't be combined with the names of workers")
    trio.run(_wait, command_settings(), workers if workers or stream_only else None, timeout_s)


async def _wait(settings: Settings, names: Collection[str] | None, timeout_s: float) -> None:
    mongo = MongoConnection.of(settings, app_name="mnc wait")
    session = NatsSession(settings.nats_servers, name="mnc wait", security=settings)
    async with trio.open_nursery() as nursery:
        if names is None or names:
            await nursery.start(session.run)
        await Wait(settings=settings, mongo=mongo, session=session, names=names).run(
            timeout_s=timeout_s
        )
        nursery.cancel_scope.cancel()
    await mongo.close()
