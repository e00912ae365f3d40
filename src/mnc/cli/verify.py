"""`mnc verify`: compare the stream with the collections."""

import hashlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any, Literal

import click
import trio

from mnc.cli.collection_arguments import has_existed, named_collections
from mnc.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.cli.nats_connection import connected_stream
from mnc.cli.options import timeout_option
from mnc.cli.output import print_json, print_row, tell
from mnc.cli.requests import unwatched
from mnc.cli.signals import run_until_signal
from mnc.config import NO_PIPELINE, CollectionSettings, Settings
from mnc.config.filter_mistakes import rejects_all
from mnc.encode.payloads import VALUE
from mnc.encode.subject import SubjectTemplate
from mnc.errors import SinkRefusedError
from mnc.json_text import to_json
from mnc.lane.settings import LaneSettings
from mnc.model import WRITES, Namespace, StreamSeq
from mnc.mongo.checkpoints.checkpoint_store import MongoCheckpointStore
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.read.change_stream import MongoChangeSource
from mnc.mongo.read.discovery import watched_collections
from mnc.mongo.read.documents import MongoDocuments
from mnc.nats.buckets.complete_messages import CompleteMessages
from mnc.nats.config.bucket_config import WantedBucket
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.history import find_history
from mnc.nats.markers.position_markers import is_foreign, last_positions
from mnc.nats.read.tail import MessageSource, StreamFollower
from mnc.quoting import collection_argument, shell_word
from mnc.runtime_tuning import configure_allocator
from mnc.tail.filters import SelectedMessages
from mnc.tail.parsing import id_in_subject, readable_id
from mnc.verification.bucket import BucketMessages, BucketReader
from mnc.verification.expiry import expiring_limits, find_horizon
from mnc.verification.message_reader import MessageReader
from mnc.verification.state import DEAD_LETTER, EXPIRED, Difference, Result, VerificationState
from mnc.verification.verify import FILTERED, NotVerifiableError, Verification

_EXIT_CODES = {"different": 1, "unknown": 3, "equal": 0}
"""The exit code for each result, in order of precedence."""

_ANSWER_S = 5.0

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

    Documents whose events may have expired can't be compared, and are only counted. If events have
    expired and the collection has a key-value bucket, the bucket is compared instead.

    Prints a line for each document that is missing, extra or changed in the stream, and a summary
    for each collection. The tab-separated fields are the collection, the result, the document's id
    or the number of documents, and an explanation. Lines marked "hint" suggest causes and fixes.
    Only the first ten documents of each result are printed, except with --json.

    The exit code is 0 if all are equal, 1 if one differs or the command failed, 2 if a setting or
    an argument is wrong, and 3 if nothing differs, but something can't be compared.
    """
    configure_allocator()
    settings = command_settings()
    named = named_collections(settings, collections)
    results = set[str]()

    async def compare_all() -> None:
        mongo = MongoConnection.of(settings, app_name="mnc verify")
        async with connected_stream(settings, "mnc verify", timeout_s) as api:
            comparison = _Comparison(settings, mongo, api.session, state_dir, timeout_s, as_json)
            for namespace in named or await watched_collections(mongo, settings.selections):
                outcome = await comparison.compare(namespace)
                outcome.print(settings.key_of(namespace), as_json=as_json)
                results.add(outcome.result)
        await mongo.close()

    if code := trio.run(run_until_signal, compare_all):
        tell(f"run the command again to continue; its state is in {state_dir}")
        return code
    return next((_EXIT_CODES[it] for it in _EXIT_CODES if it in results), 0)


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result for a collection. These fields are printed by --json, so they must not change."""

    documents: int = 0
    differences: int = 0
    unknown: Mapping[str, int] = field(default_factory=dict)
    """The number of documents that couldn't be compared, by reason."""
    reason: str = ""
    """Why the whole collection can't be compared."""
    hints: tuple[str, ...] = ()
    """What may have caused the differences."""

    @property
    def result(self) -> Literal["equal", "different", "unknown"]:
        """The result for the whole collection."""
        if self.differences:
            return "different"
        return "unknown" if self.unknown or self.reason else "equal"

    def print(self, collection: str, *, as_json: bool) -> None:
        """Print the collection's summary and hints; as JSON, in a single line."""
        if as_json:
            print_json(to_json({"collection": collection, "result": self.result, **vars(self)}))
            return
        counts = f"{self.documents} document{'s' * (self.documents != 1)}"
        if self.differences:
            counts += f", {self.differences} difference{'s' * (self.differences != 1)}"
        print_row((collection, self.result, self.reason or counts))
        for why, count in self.unknown.items():
            print_row((collection, "unknown", str(count), why))
        for hint in self.hints:
            print_row((collection, "hint", hint))


@dataclass
class _Comparison:
    """Compares collections one after the other, and prints the documents that differ."""

    _settings: Settings
    _mongo: MongoConnection
    _session: NatsSession
    _state_dir: Path
    _timeout_s: float
    _as_json: bool

    def __post_init__(self) -> None:
        self._lane_settings = LaneSettings(self._settings, self._session)
        self._silence_s = _FIRST_REPORT_S
        self._report_at_s = time.monotonic() + self._silence_s

    async def compare(self, namespace: Namespace) -> Outcome:
        settings, own = self._settings, self._settings.for_collection(namespace)
        collection = settings.key_of(namespace)
        api = StreamApi(self._session, stream=own.nats_stream_name, timeout_s=_ANSWER_S)
        info = await api.ask("STREAM.INFO")
        config = info["config"]
        if reason := _why_incomparable(own, config):
            return Outcome(reason=reason)
        subjects = settings.subjects_of(own.nats_stream_name)
        history = await find_history(api, subjects, collection)
        template, filters = history.template, history.filters
        # nats-server finds messages several times as fast if a consumer has a single filter.
        follower = partial(StreamFollower, self._session, stream=api.stream, waits=False)

        async def horizon() -> float:
            link = (await last_positions(api, subjects, collection)).last_event_seq
            return await find_horizon(
                api, filters, has_id=template.has_id, last_link=link, is_mixed=history.is_mixed
            )

        def dead_letters() -> MessageSource:
            found = follower(
                subject_filters=history.dead_letter_filters, start=StreamSeq(1), until_now=True
            )
            return SelectedMessages(found, history.has_dead_letter)

        requests = MongoRequests.of(settings, self._mongo)
        if await requests.state(namespace) is None and await requests.released_until(namespace):
            if not await has_existed(settings, requests, namespace):
                raise unwatched(collection, api.stream)
            tell(f"{collection} was dropped or doesn't exist yet, so it has no documents")
        wanted = await self._bucket_of(namespace, horizon)
        name = hashlib.sha256(f"{own.nats_stream_name} {namespace}".encode()).hexdigest()[:16]
        # Saved state is valid only for the same stream and the same settings (as `repr`, because
        # JSON can't express them all). A bucket's verification is never resumed, because its delete
        # markers expire.
        identity = f"{info['created']} {own!r}" if wanted is None else token_hex()
        with VerificationState.open(self._state_dir / f"{name}.db", identity=identity) as state:
            if state.progress.documents:
                tell(f"{collection}: continuing after {state.progress.documents} documents")
            compared, bucket = api, None
            reader = MessageReader(own, template, are_mixed=history.is_mixed)
            if wanted is not None:
                compared = StreamApi(
                    self._session, stream=wanted.bucket_stream, timeout_s=_ANSWER_S
                )
                filters, reader = [f"{wanted.keys}.>"], BucketReader(own, template)
            stored = follower(
                stream=compared.stream, subject_filters=filters, start=state.progress.next_seq
            )
            messages: MessageSource = CompleteMessages(stored, self._session)
            if wanted is not None:
                messages = bucket = BucketMessages(messages, wanted, api)
            elif history.is_mixed:
                messages = SelectedMessages(messages, history.has)
            else:
                messages = SelectedMessages(messages, lambda it: not is_foreign(it))
            verification = Verification(
                collection=collection,
                namespace=namespace,
                settings=own,
                template=template,
                reader=reader,
                messages=messages,
                bucket=bucket,
                dead_letters=dead_letters,
                last_seq=compared.last_seq,
                horizon=horizon if bucket is None else _nothing_expires,
                in_stream=partial(last_positions, api, subjects, collection),
                checkpoints=MongoCheckpointStore(
                    self._mongo,
                    collection=settings.mongo_resume_tokens_collection,
                    stream_of=settings.stream_of,
                ),
                released_until=partial(requests.released_until, namespace),
                changes=MongoChangeSource(
                    self._mongo, options=self._lane_settings.options(namespace)
                ),
                documents=MongoDocuments(self._mongo),
                encode=self._lane_settings.encode,
                state=state,
                timeout_s=self._timeout_s,
                report=partial(self._report, collection),
            )
            try:
                await verification.run()
                outcome = self._print(collection, state, own, config)
            except NotVerifiableError as error:
                outcome = Outcome(reason=str(error))
            state.remove()
            return outcome

    async def _bucket_of(
        self, namespace: Namespace, horizon: Callable[[], Awaitable[float]]
    ) -> WantedBucket | None:
        """Return the key-value bucket to compare, if there is one and events have expired."""
        wanted = WantedBucket.of(self._settings, namespace)
        if wanted is None or not await horizon():
            return None
        with suppress(SinkRefusedError):  # the user may lack the permission to read the bucket
            if await StreamApi(self._session, stream=wanted.bucket_stream).info() is not None:
                tell(f"{wanted.collection}: events have expired, so its bucket is compared")
                return wanted
        return None

    def _print(
        self,
        collection: str,
        state: VerificationState,
        own: CollectionSettings,
        config: Mapping[str, Any],
    ) -> Outcome:
        """Print the differences, and return what was found."""
        counts, dead_letters = Counter[Result](), Counter[Result]()
        unknown = Counter(state.unknown())
        for difference in state.differences():
            if difference.explanation == EXPIRED:
                unknown[EXPIRED] += 1  # not listed, like documents that had expired at the start
                continue
            counts[difference.result] += 1
            if difference.explanation.startswith(DEAD_LETTER):
                dead_letters[difference.result] += 1
            if self._as_json or counts[difference.result] <= _SHOWN:
                _print_difference(collection, difference, as_json=self._as_json)
            if difference.result == "unknown":
                unknown[difference.explanation] += 1
        if not self._as_json:
            for result, count in counts.items():
                if count > _SHOWN:
                    more = f"and {count - _SHOWN:,} more"
                    print_row((collection, result, more, "--json lists them all"))
        del counts["unknown"]
        hints = list(_hints(collection, counts, dead_letters, own))
        if unknown[EXPIRED]:
            hints.append(_expiry_hint(collection, own, config))
        if own.mongo_pipeline != NO_PIPELINE and (skipped := state.progress.skipped):
            total = state.progress.documents
            tell(f"{collection}: MONGO_PIPELINE leaves out {skipped:,} of {total:,} documents")
            if rejects_all(own, "read"):  # otherwise, there may just be no match yet
                unknown[FILTERED] = skipped
                hints.append('no document passes MONGO_PIPELINE with the operationType "read"')
        return Outcome(
            documents=state.progress.documents,
            differences=counts.total(),
            unknown=unknown,
            hints=tuple(hints),
        )

    def _report(self, collection: str, text: str) -> None:
        """Print the progress, unless it was printed recently."""
        if time.monotonic() >= self._report_at_s:
            tell(f"{collection}: {text}")
            self._silence_s = min(2 * self._silence_s, _LONGEST_SILENCE_S)
            self._report_at_s = time.monotonic() + self._silence_s


async def _nothing_expires() -> float:
    return 0


def _why_incomparable(own: CollectionSettings, config: Mapping[str, Any]) -> str:
    """Return why a collection can't be rebuilt from its messages, or an empty string."""
    if config["retention"] != "limits":
        return f"stream {own.nats_stream_name} removes messages that were consumed"
    if left_out := [name for name in WRITES if name not in own.operations]:
        return f"MONGO_WATCH_OPERATIONS leaves out {', '.join(left_out)}"
    if own.nats_payload.startswith(VALUE):
        return f"messages only have a part of documents, with NATS_PAYLOAD={own.nats_payload}"
    if not own.has_change_events and not SubjectTemplate(own.nats_subject).has_id:
        return f"NATS_SUBJECT has no {{id}}, and neither has NATS_PAYLOAD={own.nats_payload}"
    return ""


def _hints(
    collection: str,
    counts: Counter[Result],
    dead_letters: Counter[Result],
    own: CollectionSettings,
) -> Iterator[str]:
    """Yield what may have caused the differences, and what repairs them."""
    if dead_letters:
        yield (
            f"after fixing the cause, "
            f"`mnc dead-letters retry --all --collection {shell_word(collection)}` "
            "publishes the documents of dead letters, or says what to do"
        )
    counts = counts - dead_letters
    if counts["missing"]:
        yield "documents that predate the first start are only published by a snapshot"
    if counts["extra"] and "drop" not in own.operations:
        yield "a drop of the collection is not published, because MONGO_WATCH_OPERATIONS omits drop"
    if counts and own.mongo_pipeline != NO_PIPELINE:
        yield "MONGO_PIPELINE may have left out changes"
    if counts["missing"] or counts["changed"]:
        yield f"`mnc snapshot {collection_argument(collection)}` publishes all documents again"


def _expiry_hint(collection: str, own: CollectionSettings, config: Mapping[str, Any]) -> str:
    limits = expiring_limits(config, has_id=SubjectTemplate(own.nats_subject).has_id)
    hint = f"stream {own.nats_stream_name} drops old messages ({', '.join(limits)})"
    if "max_msgs_per_subject" in limits:
        return f"{hint}; with {{id}} in NATS_SUBJECT, it would keep the last one of each document"
    snapshot = f"`mnc snapshot {collection_argument(collection)}`"
    return f"{hint}; to compare all documents, run {snapshot} first"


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
