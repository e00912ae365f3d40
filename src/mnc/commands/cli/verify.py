"""`mnc verify`: compare the stream with the collections."""

import time
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import click
import trio

from mnc.commands.cli.collection_arguments import has_existed, named_collections
from mnc.commands.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.commands.cli.nats_connection import connected_stream
from mnc.commands.cli.options import timeout_option
from mnc.commands.cli.output import print_json, print_row, tell
from mnc.commands.cli.requests import unwatched
from mnc.commands.cli.signals import run_until_signal
from mnc.commands.verification.comparison import Comparison
from mnc.commands.verification.outcome import VerificationOutcome
from mnc.commands.verification.state import Difference, Result
from mnc.config import Settings, load_safe_settings
from mnc.model import Namespace
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.discovery.collections import watched_collections
from mnc.nats.read.event_parsing import id_in_subject, readable_id
from mnc.support.json_text import to_json
from mnc.support.runtime_tuning import configure_allocator

_EXIT_CODES = {"different": 1, "unknown": 3, "equal": 0}
"""The exit code for each result, in order of precedence."""

_FIRST_REPORT_S = 1.0
_LONGEST_SILENCE_S = 30.0
"""The interval between progress messages doubles until it reaches this."""

_SHOWN = 10
"""How many documents with the same result to print for a collection."""


@click.command(epilog=SETTINGS_HELP)
@click.argument("collections", nargs=-1, metavar="[COLLECTION]...")
@click.option(
    "--state-dir",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path("mnc-verify"),
    show_default=True,
    help="A working folder, which needs about 100 bytes per document and is removed at the end. "
    "After an interruption, the same command resumes from it.",
)
@timeout_option(
    "How long to wait for a server, or for a stream that doesn't advance.", default_s=60.0
)
@click.option("--json", "as_json", is_flag=True, help="Print lines of JSON.")
def verify(
    collections: tuple[str, ...], state_dir: Path, timeout_s: float, *, as_json: bool
) -> int:
    """Check that the stream matches the collections in MongoDB.

    Replays the stream as a consumer would, and compares the result with each collection. Writes can
    continue meanwhile. Name collections as in MONGO_WATCH_COLLECTIONS; the default is all of them.

    If events have expired, the stream may lack documents for that reason alone. The command then
    compares MongoDB with the collection's key-value bucket instead. Without a bucket, it only
    counts the documents whose events may have expired.

    Prints a line for each document that is missing, extra or changed in the stream, and a summary
    for each collection. The tab-separated fields are the collection, the result, the document's id
    or the number of documents, and an explanation. Lines marked "hint" suggest causes and fixes.
    Only the first ten documents of each result are printed, except with --json.

    The exit code is 0 if all documents are equal, and 1 if a document differs or the command
    failed. It is 2 if a setting or an argument is wrong, and 3 if nothing differs, but something
    can't be compared.
    """
    configure_allocator()
    settings = command_settings(load_safe_settings)
    named = named_collections(settings, collections)
    results = set[str]()

    async def compare_all() -> None:
        mongo = MongoConnection.of(settings, app_name="mnc verify")
        async with connected_stream(settings, "mnc verify", timeout_s) as api:
            comparison = Comparison(
                settings=settings,
                mongo=mongo,
                session=api.session,
                state_dir=state_dir,
                timeout_s=timeout_s,
                check_name=partial(_check_name, settings),
                tell=tell,
                report_progress=_Progress().report,
                report_differences=partial(_print_differences, as_json=as_json),
            )
            for namespace in named or await watched_collections(mongo, settings.selections):
                outcome = await comparison.compare(namespace)
                _print_outcome(settings.key_of(namespace), outcome, as_json=as_json)
                results.add(outcome.result)
        await mongo.close()

    if code := trio.run(run_until_signal, compare_all):
        tell(f"run the command again to continue; its state is in {state_dir}")
        return code
    return next((_EXIT_CODES[it] for it in _EXIT_CODES if it in results), 0)


async def _check_name(settings: Settings, requests: MongoRequests, namespace: Namespace) -> None:
    """Reject a misspelt name, which would otherwise count as a retired collection."""
    collection = settings.key_of(namespace)
    if await requests.state(namespace) is None and await requests.retired_until(namespace):
        if not await has_existed(settings, requests, namespace):
            raise unwatched(collection, settings.stream_of(namespace))
        tell(f"{collection} was dropped or doesn't exist yet, so it has no documents")


class _Progress:
    """Prints progress messages at growing intervals."""

    def __init__(self) -> None:
        self._silence_s = _FIRST_REPORT_S
        self._report_at_s = time.monotonic() + self._silence_s

    def report(self, collection: str, text: str) -> None:
        """Print the progress, unless it was printed recently."""
        if time.monotonic() >= self._report_at_s:
            tell(f"{collection}: {text}")
            self._silence_s = min(2 * self._silence_s, _LONGEST_SILENCE_S)
            self._report_at_s = time.monotonic() + self._silence_s


def _print_outcome(collection: str, outcome: VerificationOutcome, *, as_json: bool) -> None:
    """Print the collection's summary and hints; as JSON, in a single line."""
    if as_json:
        print_json(to_json({"collection": collection, "result": outcome.result, **vars(outcome)}))
        return
    counts = f"{outcome.documents} document{'s' * (outcome.documents != 1)}"
    if outcome.differences:
        counts += f", {outcome.differences} difference{'s' * (outcome.differences != 1)}"
    print_row((collection, outcome.result, outcome.reason or counts))
    for why, count in outcome.unknown.items():
        print_row((collection, "unknown", str(count), why))
    for hint in outcome.hints:
        print_row((collection, "hint", hint))


def _print_differences(
    collection: str, differences: Iterable[Difference], *, as_json: bool
) -> None:
    """Print the first differences of each result; as JSON, all of them."""
    counts = Counter[Result]()
    for difference in differences:
        counts[difference.result] += 1
        if as_json or counts[difference.result] <= _SHOWN:
            _print_difference(collection, difference, as_json=as_json)
    if not as_json:
        for result, count in counts.items():
            if count > _SHOWN:
                more = f"and {count - _SHOWN:,} more"
                print_row((collection, result, more, "--json lists them all"))


def _print_difference(collection: str, difference: Difference, *, as_json: bool) -> None:
    """Print collection, result, id and explanation, separated by tabs or as JSON."""
    key, result, explanation, stream_seq = difference
    if as_json:
        line = {
            "collection": collection,
            "result": result,
            "id": id_in_subject(key),
            "seq": stream_seq or None,
            "explanation": explanation,
        }
        print_json(to_json(line))
    else:
        print_row((collection, result, readable_id(key), explanation))
