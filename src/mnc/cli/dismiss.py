"""`mnc dismiss`: stop reporting losses that no snapshot is going to repair."""

from collections.abc import Callable, Sequence

import click
import trio

from mnc.cli.collection_arguments import named_collections
from mnc.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.cli.output import print_json, print_line, tell
from mnc.config import Settings
from mnc.json_text import to_json
from mnc.model import DISCOVERY_NAME
from mnc.mongo.checkpoints.losses import Loss, MongoLosses
from mnc.mongo.connection.client import MongoConnection


@click.command(epilog=SETTINGS_HELP)
@click.argument("collections", nargs=-1, metavar="[COLLECTION]...")
@click.option(
    "--worker", metavar="NAME", help="Only dismiss the losses of this worker or consumer."
)
@click.option(
    "--discovery",
    is_flag=True,
    help="Dismiss the losses of globs, which name a database or the whole deployment.",
)
@click.option("--all", "everything", is_flag=True, help="Dismiss all losses of this connector.")
@click.option("--json", "as_json", is_flag=True, help="Print a line of JSON for each loss.")
def dismiss(
    collections: tuple[str, ...],
    worker: str | None,
    *,
    discovery: bool,
    everything: bool,
    as_json: bool,
) -> None:
    """Accept the recorded losses of collections, so that they are no longer reported.

    A loss is a skipped gap, a lost stream, events that a consumer has missed, or events that may
    have been repeated. Dismissing it publishes nothing: to bring consumers up to date, run
    `mnc snapshot` instead. Other problems can't be dismissed, and end with their cause.
    """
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
    for namespace in sorted(named - {it.namespace for it in dismissed}):
        tell(
            f"{settings.key_of(namespace)} has no recorded loss; `mnc check` lists the recorded "
            "losses"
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
