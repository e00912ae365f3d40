"""`mnc dismiss`: stop reporting losses that no snapshot is going to repair, or fields."""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import click
import trio

from mnc.commands.cli.collection_arguments import expand_each, named_collections
from mnc.commands.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.commands.cli.output import print_json, print_line, tell
from mnc.config import Settings
from mnc.model import DISCOVERY_NAME, Namespace
from mnc.mongo.checkpoints.field_records import MongoFieldRecords, StoredFields
from mnc.mongo.checkpoints.losses import Loss, MongoLosses
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.record import FieldKey
from mnc.problems import Kind
from mnc.support.json_text import to_json


@click.command(epilog=SETTINGS_HELP)
@click.argument("collections", nargs=-1, metavar="[COLLECTION]...")
@click.option(
    "--worker", metavar="NAME", help="Only dismiss the losses of this worker or consumer."
)
@click.option(
    "--discovery",
    is_flag=True,
    help="Dismiss the losses from the search for new collections that match a glob. These losses "
    "name no collection.",
)
@click.option(
    "--fields",
    is_flag=True,
    help="Dismiss the reports about fields instead of the losses. Collections may be globs.",
)
@click.option("--all", "everything", is_flag=True, help="Dismiss all losses of this connector.")
@click.option(
    "--json", "as_json", is_flag=True, help="Print a line of JSON for each loss or field."
)
def dismiss(
    collections: tuple[str, ...],
    worker: str | None,
    *,
    discovery: bool,
    fields: bool,
    everything: bool,
    as_json: bool,
) -> None:
    """Accept the recorded losses of collections, so that they are no longer reported.

    A loss is a skipped gap, a lost stream, events that a consumer has missed, or events that may
    have been repeated. Dismissing it publishes nothing: to bring consumers up to date, run
    `mnc snapshot` instead.

    If a setting names a field that your documents lack, or that has another type than expected, mnc
    reports `filter_ineffective`. Use --fields to dismiss a false alarm. That field is never
    reported again for the same collection and setting, even after a real rename. If you pass a
    glob, each reported field is dismissed for all matching collections.

    Other problems can't be dismissed. They end when you fix their cause.
    """
    if fields:
        if worker or discovery or everything == bool(collections):
            raise click.UsageError(
                "--fields needs either collection names or --all, and can't be combined with "
                "--worker or --discovery"
            )
        _dismiss_fields(command_settings(), collections, as_json=as_json)
        return
    everything |= bool(worker) and not (collections or discovery)
    if everything == bool(collections or discovery):
        raise click.UsageError(
            "specify which losses to dismiss: pass collection names, --discovery or both, or pass "
            "--all on its own"
        )
    settings = command_settings()
    named = set(named_collections(settings, collections) if collections else ())

    def is_chosen(loss: Loss) -> bool:
        it = loss.namespace
        if worker not in {None, loss.consumer}:
            return False
        return everything or it in named or (discovery and it.collection == DISCOVERY_NAME)

    dismissed = trio.run(_dismiss, settings, is_chosen)
    for loss in dismissed:
        name = settings.key_of(loss.namespace) if loss.namespace.collection else "discovery"
        if as_json:
            print_json(to_json({"collection": str(loss.namespace), "dismissed": loss.kind.code}))
        else:
            print_line(
                f"{name}: dismissed {loss.kind.code}{loss.consumer and f' of {loss.consumer}'}"
            )
    for namespace in sorted(named - {loss.namespace for loss in dismissed}):
        tell(
            f"{settings.key_of(namespace)} has no recorded loss; `mnc check` lists the recorded "
            "losses, and --fields dismisses a report about a field"
        )
    if not (dismissed or named):
        tell("there is no such recorded loss")


async def _dismiss(settings: Settings, is_chosen: Callable[[Loss], bool]) -> Sequence[Loss]:
    mongo = MongoConnection.of(settings, app_name="mnc")
    store = MongoLosses(
        mongo, collection=settings.mongo_resume_tokens_collection, stream_of=settings.stream_of
    )
    recorded = await store.in_streams(settings.streams, settings.selections)
    chosen = sorted(filter(is_chosen, recorded), key=lambda it: it.namespace)
    await store.remove(chosen)
    await mongo.close()
    return chosen


def _dismiss_fields(settings: Settings, arguments: Sequence[str], *, as_json: bool) -> None:
    """Dismiss the reports of some collections; of all if there are no `arguments`."""
    groups = [named_collections(settings, names) for names in expand_each(settings, arguments)]
    dismissed = trio.run(_store_dismissals, settings, groups)
    code = Kind.FILTER_INEFFECTIVE.code
    for namespace in sorted(dismissed):
        for setting, path in dismissed[namespace]:
            if as_json:
                line = {"collection": str(namespace), "dismissed": code}
                print_json(to_json({**line, "setting": setting, "field": path}))
            else:
                key = settings.key_of(namespace)
                print_line(f"{key}: dismissed {code} for the field {path} of {setting}")
    unchanged = {namespace for group in groups for namespace in group} - dismissed.keys()
    quiet = [key for key in map(settings.key_of, sorted(unchanged)) if key in arguments]
    for key in quiet:
        tell(f"{key} has no report about a field; `mnc status` lists the problems")
    if not (dismissed or quiet):
        tell("there is no such report about a field")


async def _store_dismissals(
    settings: Settings, groups: Sequence[Collection[Namespace]]
) -> Mapping[Namespace, Sequence[FieldKey]]:
    """Without `groups`, dismiss each watched collection's own reports."""
    mongo = MongoConnection.of(settings, app_name="mnc")
    store = MongoFieldRecords(mongo, settings)
    stored = await store.read_reported()
    each_alone = ([namespace] for namespace in stored if settings.selections.wants(namespace))
    chosen = fields_to_dismiss(groups or each_alone, stored)
    await store.dismiss(chosen)
    await mongo.close()
    return chosen


def fields_to_dismiss(
    groups: Iterable[Collection[Namespace]], stored: Mapping[Namespace, StoredFields]
) -> Mapping[Namespace, Sequence[FieldKey]]:
    """Return each collection's new dismissals: the fields that are reported in its groups."""
    chosen = defaultdict[Namespace, set[FieldKey]](set)
    for group in groups:
        known = {namespace: stored.get(namespace, StoredFields()) for namespace in group}
        reported = set[FieldKey]().union(*(fields.reported for fields in known.values()))
        for namespace, fields in known.items():
            chosen[namespace] |= reported - fields.dismissed
    return {namespace: sorted(keys) for namespace, keys in chosen.items() if keys}
