"""`mnc migrate`: takes over from an earlier connector, at the position where that one stopped."""

from collections.abc import Mapping

import click
import trio

from mnc.commands.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.commands.cli.nats_connection import connected_stream
from mnc.commands.cli.options import timeout_option
from mnc.commands.cli.output import print_line, print_row
from mnc.commands.migration.decision import Decision
from mnc.commands.migration.differences import differences
from mnc.commands.migration.takeover import migrate_positions
from mnc.errors import (
    ConfigError,
)
from mnc.mongo.connection.client import MongoConnection

_EXIT_REFUSED = 2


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
    "each watched collection.  [default: MONGO_RESUME_TOKENS_COLLECTION in the default database]",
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

    The earlier connector is one of the two Go projects named mongodb-nats-connector. Stop it first.

    For each collection in MONGO_WATCH_COLLECTIONS, prints tab-separated fields: the decision, the
    collection, the reason and the remedy. The decision is `take over`, `refuse`, or `keep` if mnc
    already has a position and keeps it. With --apply, the command then stores the positions, unless
    any collection is refused.

    If mnc's events would differ from the earlier connector's, a warning names the setting to
    change.

    The exit code is 2 if a collection is refused or a setting is wrong.
    """
    settings = command_settings()
    if any(
        database != settings.mongo_database or selection.globs
        for database, selection in settings.selections.databases.items()
    ):
        raise ConfigError(
            "MONGO_WATCH_COLLECTIONS",
            "this command only takes names of collections in the database of MONGO_URI, or in "
            "MONGO_DATABASE if that is set",
            remedy="remove globs and other databases from MONGO_WATCH_COLLECTIONS while you run "
            "this command",
        )
    if settings.streams != (settings.nats_stream_name,):
        raise ConfigError(
            "MNC_CONFIG",
            "[[collections]] sections publish to additional streams: "
            f"{', '.join(settings.streams[1:])}; this command migrates to one stream at a time",
            remedy="run the command for each stream without MNC_CONFIG, with NATS_STREAM_NAME set "
            "to the stream and MONGO_WATCH_COLLECTIONS to its collections",
        )

    async def connect_and_migrate() -> Mapping[str, Decision]:
        mongo = MongoConnection.of(settings, app_name="mnc migrate")
        async with connected_stream(settings, "mnc migrate", timeout_s) as api:
            plan = await migrate_positions(
                settings,
                mongo,
                api,
                place=place,
                earlier_streams=earlier_streams,
                timeout_s=timeout_s,
                is_applied=is_applied,
            )
        await mongo.close()
        return plan

    plan = trio.run(connect_and_migrate)
    for collection, decision in plan.items():
        cells = decision.word, collection, decision.found, decision.remedy
        print_row(filter(None, cells))
    for difference in differences(settings, place=place, earlier_streams=earlier_streams):
        print_line(f"Warning: {difference}", err=True)
    if any(decision.word == "refuse" for decision in plan.values()):
        print_line("Nothing was changed.", err=True)
        return _EXIT_REFUSED
    if is_applied:
        print_line("Done. Start `mnc serve`, and don't start the earlier connector.", err=True)
    else:
        print_line("Nothing was changed. Add --apply to store the positions.", err=True)
    return 0
