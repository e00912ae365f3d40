"""`mnc dead-letters`: lists, discards and retries the events that could not be published."""

import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import accumulate, chain
from typing import Final, NamedTuple, Self

import click
import trio

from mnc.cli.command_settings import command_settings, nats_settings, watched
from mnc.cli.console import EscapingConsole, text_table
from mnc.cli.nats_connection import connected_stream
from mnc.cli.options import collection_option, timeout_option
from mnc.cli.output import print_json, print_line, print_row, tell
from mnc.cli.requests import Request, carry_out
from mnc.config import Settings
from mnc.encode.bson_json import to_extended_json
from mnc.encode.dead_letter import ERROR_HEADER, SUBJECT_HEADER
from mnc.encode.document_id import Digest, decode_document_id, encode_document_id
from mnc.encode.subject import NO_DOCUMENT, dead_letter_subject
from mnc.errors import MncError, SinkRefusedError
from mnc.json_text import to_json
from mnc.model import BRACKETS, DOCUMENT_OPERATIONS, StreamSeq
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.read.documents import MongoDocuments
from mnc.nats import removal
from mnc.nats.connection.stream_api import StreamApi, StreamMessage, is_delete_marker
from mnc.nats.markers.history import (
    History,
    database_of,
    find_history,
    last_event_seqs,
    present_key,
)
from mnc.nats.read.lookup import MessageLookup, omitted_bytes
from mnc.nats.read.tail import StreamFollower
from mnc.quoting import collection_argument, printable, shell_word
from mnc.tail.parsing import (
    ReadSubject,
    document_id_in,
    id_in_payload,
    id_in_subject,
    parsed,
    parts_of,
    read_event,
    readable_id,
)

_AT_ONCE: Final = 20_000
"""How many dead letters to retry in one request. A request waits up to 3 s for the owner."""

_IDS_BYTES: Final = 1024 * 1024
"""The maximum JSON size of the ids in one request, which is stored in the checkpoint."""

_QUERY_CHARS: Final = 8 * _IDS_BYTES
"""An upper bound for the query with these ids, even if each character has to be escaped."""

_COLUMNS = ("seq", "time", "collection", "id", "cause", "explanation")
_collection_option = collection_option("Only the dead letters of this collection.")
_timeout_option = timeout_option("How long to wait for NATS.")
_json_option = click.option("--json", "as_json", is_flag=True, help="Print lines of JSON.")


@click.group("dead-letters", invoke_without_command=True)
@_collection_option
@_timeout_option
@click.option("--json", "as_json", is_flag=True, help="Print each dead letter as a line of JSON.")
@click.pass_context
def dead_letters(
    context: click.Context, collection: str | None, timeout_s: float, *, as_json: bool
) -> None:
    """List the events that could not be published, in the stream NATS_STREAM_NAME.

    Prints each dead letter's sequence number, time, collection, document id, cause and explanation.
    Piped, the fields are separated by tabs.
    """
    if context.invoked_subcommand is None:
        settings = command_settings(nats_settings)
        trio.run(_list, settings, collection, timeout_s, as_json)
    else:
        # The options also apply before the subcommand. Ignoring `--collection` there would make
        # `discard --all` remove the dead letters of every collection.
        context.default_map = {context.invoked_subcommand: context.params}


@dead_letters.command()
@click.argument("sequences", nargs=-1, type=click.IntRange(min=1), metavar="[SEQUENCE]...")
@click.option("--all", "is_all", is_flag=True, help="Remove all dead letters.")
@_collection_option
@_timeout_option
@_json_option
def discard(
    sequences: Sequence[int], is_all: bool, collection: str | None, timeout_s: float, as_json: bool
) -> None:
    """Remove dead letters by their sequence numbers, or all of them.

    If any of the sequence numbers is not a dead letter, or with --collection not one of that
    collection, nothing is removed.
    """
    if bool(sequences) == is_all:
        raise click.UsageError("specify either sequence numbers or --all")
    settings = command_settings(nats_settings)
    removed = trio.run(_discard, settings, sequences, collection, timeout_s)
    text = f"removed {removed} dead letter{'s' * (removed != 1)}"
    if as_json:
        print_json(to_json({"removed": removed}))
    else:
        print_line(text)


@dead_letters.command()
@click.argument("sequences", nargs=-1, type=click.IntRange(min=1), metavar="[SEQUENCE]...")
@click.option("--all", "is_all", is_flag=True, help="Retry all dead letters.")
@_collection_option
@_timeout_option
@_json_option
def retry(
    sequences: Sequence[int], is_all: bool, collection: str | None, timeout_s: float, as_json: bool
) -> int:
    """Republish the current version of dead-lettered documents, and remove the dead letters.

    Fix the cause first. The documents are published as events with the operation `read`, in order
    with their other changes.

    If a document no longer exists, there is nothing to publish. Consumers may still have it, so its
    dead letter is kept, unless the stream has a later event for the document. The command then
    explains what to do.

    The exit code is 1 if any dead letter is kept, or if the retry creates new ones.
    """
    if bool(sequences) == is_all:
        raise click.UsageError("specify either sequence numbers or --all")
    settings = command_settings()
    found, present, last = trio.run(_find, settings, collection, timeout_s)
    named = set(sequences)
    wanted = [it for it in found if is_all or it.stream_seq in named]
    if missing := named - {it.stream_seq for it in wanted}:
        raise SinkRefusedError(
            f"message {min(missing)} is not a dead letter", remedy="`mnc dead-letters` lists them"
        )
    if not wanted:
        tell("there are no dead letters")
    retried = _retry_all(settings, wanted, present, timeout_s)
    again, _, _ = trio.run(_find, settings, collection, timeout_s, last)
    failed = Counter(letter.collection for letter in again)
    for name in sorted(retried):
        retried[name].report(name, failed[name], as_json=as_json)
    if failed:
        tell(f"{failed.total()} became dead letters again; run `mnc dead-letters` to see why")
    return 1 if failed or any(it.kept for it in retried.values()) else 0


def _history(settings: Settings, collection: str) -> History:
    """Return a history that locates a collection's dead letters.

    Without MONGO_URI, a name without a database selects only its own subject. The marker of that
    name can't supply the database, because it may date from another default database.
    """
    return History.assumed(settings.subjects_of(settings.nats_stream_name), collection)


def _filters(api: StreamApi, history: History | None) -> Sequence[str]:
    return history.dead_letter_filters if history else [dead_letter_subject(api.stream)]


async def _batches(
    api: StreamApi, history: History | None, *, after: int = 0
) -> AsyncIterator[Sequence[StreamMessage]]:
    """Yield the dead letters from sequence number `after` (exclusive) to the current end.

    A `history` limits the subjects. The caller still has to check `History.has_dead_letter`.
    """
    follower = StreamFollower(
        api.session,
        stream=api.stream,
        subject_filters=_filters(api, history),
        start=StreamSeq(after + 1),
        until_now=True,
    )
    while not follower.is_at_end:
        yield await follower.next_batch()


async def _visit(
    api: StreamApi, history: History | None, note: Callable[[StreamMessage], None]
) -> None:
    """Call `note` at least once with each dead letter of `_batches`, even without a consumer."""
    try:
        async for messages in _batches(api, history):
            for message in messages:
                note(message)
    except SinkRefusedError:  # the user may lack the permission to create a consumer
        lookup, last = MessageLookup(api), await api.last_seq()
        for subject in _filters(api, history):
            start = 1
            while (found := await lookup.first(subject, start)) and found.stream_seq <= last:
                start = found.stream_seq + 1
                if is_delete_marker(found.headers):
                    continue
                # Unlike `lookup.whole`, this needs no consumer for a large payload.
                whole = await api.message(found.stream_seq) if omitted_bytes(found) else found
                if whole is not None:
                    note(whole)


async def _find(
    settings: Settings, collection: str | None, timeout_s: float, after: int = 0
) -> tuple[Sequence["_Letter"], dict[StreamSeq, str], StreamSeq]:
    """Return the dead letters past `after`, `present` for `_retry`, and the last sequence."""
    letters, present, home = list[_Letter](), dict[StreamSeq, str](), settings.mongo_database
    read = settings.subjects_of(settings.nats_stream_name).read
    async with connected_stream(settings, "mnc dead-letters", timeout_s) as api:
        last = await api.last_seq()
        history = None if collection is None else _history(settings, collection)
        async for messages in _batches(api, history, after=after):
            present |= {it.stream_seq: it.subject for it in messages}
            letters += [_Letter.of(it, read, home) for it in _own(messages, history)]
    return letters, present, last


def _own(messages: Sequence[StreamMessage], history: History | None) -> Sequence[StreamMessage]:
    return messages if history is None else [*filter(history.has_dead_letter, messages)]


async def _list(
    settings: Settings, collection: str | None, timeout_s: float, as_json: bool
) -> None:
    read, home = settings.subjects_of(settings.nats_stream_name).read, settings.mongo_database
    count = 0
    async with connected_stream(settings, "mnc dead-letters", timeout_s) as api:
        history = None if collection is None else _history(settings, collection)
        async for batch in _batches(api, history):
            messages = _own(batch, history)
            count += len(messages)
            if messages and sys.stdout.isatty() and not as_json:
                rows = (_cells(message, read, home) for message in messages)
                EscapingConsole().print(text_table(_COLUMNS, rows))
                continue
            for message in messages:
                if as_json:
                    print_json(_as_json(message, read, home))
                else:
                    print_row(_cells(message, read, home))
    if not count:
        tell("there are no dead letters")


async def _discard(
    settings: Settings, sequences: Sequence[int], collection: str | None, timeout_s: float
) -> int:
    """Remove the dead letters with these `sequences`, or all if it is empty; return how many."""
    async with connected_stream(settings, "mnc dead-letters", timeout_s) as api:
        history = None if collection is None else _history(settings, collection)
        if sequences:
            return await _discard_named(api, [*dict.fromkeys(map(StreamSeq, sequences))], history)
        return await (_discard_all(api) if history is None else _discard_collection(api, history))


async def _discard_named(
    api: StreamApi, stream_seqs: Sequence[StreamSeq], history: History | None
) -> int:
    """Remove these messages if all are dead letters, and of the collection with this `history`."""
    lookup, beginning = MessageLookup(api), dead_letter_subject(api.stream).removesuffix("*")
    found = dict[StreamSeq, str]()
    for stream_seq in stream_seqs:
        message = await lookup.at(stream_seq)
        if message is None or not message.subject.startswith(beginning):
            raise SinkRefusedError(
                f"nothing was removed: message {stream_seq} is not a dead letter",
                remedy="`mnc dead-letters` lists them",
            )
        if history is not None and not (
            message.subject in history.dead_letter_filters
            and history.has_dead_letter(await lookup.whole(message) or message)
        ):
            raise SinkRefusedError(
                f"nothing was removed: message {stream_seq} is a dead letter of another collection",
                remedy="check the number with `mnc dead-letters`, or omit --collection",
            )
        found[stream_seq] = message.subject
    await removal.delete(api, found)
    return len(stream_seqs)


async def _discard_all(api: StreamApi) -> int:
    """Remove the dead letters of all collections; return how many."""
    present = dict[StreamSeq, str]()
    try:
        await _visit(api, None, lambda it: present.update({it.stream_seq: it.subject}))
    except SinkRefusedError:  # the user may purge, but not read
        subjects = await api.subjects(dead_letter_subject(api.stream))
        return await removal.purge(api, dict.fromkeys(subjects, await api.last_seq()))
    await removal.remove(api, present.keys(), present)
    return len(present)


async def _discard_collection(api: StreamApi, history: History) -> int:
    """Remove a collection's dead letters, but no others on the same subjects; return how many."""
    present, databases = dict[StreamSeq, str](), dict[StreamSeq, str | None]()

    def note(message: StreamMessage) -> None:
        present[message.stream_seq] = message.subject
        if history.has_dead_letter(message):
            databases[message.stream_seq] = database_of(message)

    await _visit(api, history, note)
    names = sorted(f"{it}.{history.collection}" for it in set(databases.values()) if it)
    if not history.namespace.database and len(names) > 1:
        raise SinkRefusedError(
            f"nothing was removed: there are dead letters of {printable(', '.join(names))}",
            remedy="set MONGO_URI, or write --collection DATABASE.NAME",
        )
    await removal.remove(api, databases.keys(), present)
    return len(databases)


@dataclass(slots=True)
class _Retried:
    """The outcome of retrying a collection's dead letters."""

    is_published: bool = False
    removed: int = 0
    """How many were removed, because their document was republished or has a later event."""
    kept: dict[str, list[StreamSeq]] = field(default_factory=lambda: defaultdict(list))
    """The sequences of the dead letters that were kept, by the reason and its remedy."""

    def report(self, name: str, failed: int, *, as_json: bool) -> None:
        state = "published again" if self.is_published else "removed" if self.removed else "kept"
        line = {"collection": name, "state": state, "retried": self.removed, "failed": failed}
        if self.kept:
            line["kept"] = sorted(chain.from_iterable(self.kept.values()))
        if as_json:
            print_json(to_json(line))
        else:
            print_line(f"{name}: {state}")
        for why, numbers in self.kept.items():
            discard = f"`mnc dead-letters discard {' '.join(map(shell_word, numbers))}`"
            count = f"{len(numbers)} dead letter{'s stay' if len(numbers) > 1 else ' stays'}"
            tell(f"{name}: {count}: {why}, then run {discard}")


class _Letter(NamedTuple):
    """What a retry needs to know about a dead letter. It omits the payload, which may be large."""

    stream_seq: StreamSeq
    collection: str
    """The collection's present key, which may differ from the key in the dead letter's subject."""
    document_id: object = None
    problem: str = ""
    """Why the dead letter can't be retried, and what to do; empty if it can be retried."""

    @classmethod
    def of(cls, message: StreamMessage, read: ReadSubject, home: str) -> Self:
        try:
            name, document_id = document_of(message, read)
        except ValueError as error:
            return cls(message.stream_seq, _shown_key(message, read, home), problem=str(error))
        return cls(message.stream_seq, present_key(message, home=home) or name, document_id)

    @property
    def token(self) -> str:
        return encode_document_id(self.document_id)


def _retry_all(
    settings: Settings, wanted: Sequence[_Letter], present: dict[StreamSeq, str], timeout_s: float
) -> Mapping[str, _Retried]:
    """Retry the `wanted` subset of `present`; return the outcome for each collection."""
    retried = defaultdict[str, _Retried](_Retried)
    for letter in wanted:
        if letter.problem:
            retried[letter.collection].kept[letter.problem].append(letter.stream_seq)
    letters = [letter for letter in wanted if not letter.problem]
    watched(settings, sorted({letter.collection for letter in letters}))
    done = 0
    while part := _first_batch(letters[done : done + _AT_ONCE]):
        if done:
            tell(f"retried {done:,} of {len(wanted):,} dead letters so far")
        try:
            trio.run(_retry, settings, part, retried, present, timeout_s)
        except (MncError, ExceptionGroup):
            tell(f"{done} of {len(wanted)} dead letters were retried")
            raise
        done += len(part)
    return retried


def _first_batch(letters: Sequence[_Letter]) -> Sequence[_Letter]:
    """Return the first dead letters whose ids fit into one query; at least one if there are any."""
    sizes = accumulate(len(to_extended_json({"": it.document_id})) for it in letters)
    return letters[: max(sum(size <= _IDS_BYTES for size in sizes), 1)]


async def _retry(
    settings: Settings,
    letters: Sequence[_Letter],
    retried: Mapping[str, _Retried],
    present: dict[StreamSeq, str],
    timeout_s: float,
) -> None:
    """Retry a batch of dead letters, and add the outcomes to `retried`.

    `present` maps the sequence numbers of all dead letters to their subjects, and is updated.
    """
    published = await _publish(settings, letters)
    gone = [it for it in letters if it.stream_seq not in published]
    async with connected_stream(settings, "mnc dead-letters", timeout_s) as api:
        removed = published | await _outdated(settings, api, gone)
        await removal.remove(api, removed, present)
    for stream_seq in removed:
        del present[stream_seq]
    for letter in letters:
        of_collection = retried[letter.collection]
        of_collection.is_published |= letter.stream_seq in published
        if letter.stream_seq in removed:
            of_collection.removed += 1
        else:
            of_collection.kept[_why_kept(letter.collection, settings)].append(letter.stream_seq)


async def _publish(settings: Settings, letters: Sequence[_Letter]) -> set[StreamSeq]:
    """Publish the documents that still exist, and return the sequences of their dead letters."""
    ids = defaultdict[str, dict[str, object]](dict)
    for letter in letters:
        ids[letter.collection][letter.token] = letter.document_id
    mongo = MongoConnection.of(settings, app_name="mnc")
    queries, existing = {}, set[tuple[str, str]]()
    for name, of_collection in ids.items():
        namespace = settings.namespace_of(name)
        queries[namespace] = to_extended_json({"_id": {"$in": [*of_collection.values()]}}).decode()
        found = await MongoDocuments(mongo).ids(namespace, where=queries[namespace])
        existing |= {(name, encode_document_id(document_id)) for document_id in found}
    await mongo.close()
    if existing:
        request = Request(
            store=lambda requests, it: requests.snapshot(
                it, where=queries[it], max_query_chars=_QUERY_CHARS
            ),
            needs_idle=True,
        )
        names = sorted({name for name, _ in existing})
        await carry_out(settings, [*map(settings.namespace_of, names)], request)
    return {it.stream_seq for it in letters if (it.collection, it.token) in existing}


async def _outdated(
    settings: Settings, api: StreamApi, letters: Sequence[_Letter]
) -> set[StreamSeq]:
    """Return the sequences of dead letters that a later event of their document supersedes."""
    subjects, outdated = settings.subjects_of(api.stream), set[StreamSeq]()
    for collection in {it.collection for it in letters}:
        own = [it for it in letters if it.collection == collection]
        last_seqs = await last_event_seqs(
            api,
            await find_history(api, subjects, collection),
            {it.token: it.document_id for it in own},
            after=min(it.stream_seq for it in own),
        )
        outdated |= {it.stream_seq for it in own if last_seqs.get(it.token, 0) > it.stream_seq}
    return outdated


def _why_kept(collection: str, settings: Settings) -> str:
    """Return why the dead letter of a deleted document is kept, and what to do."""
    has_brackets = settings.for_collection(settings.namespace_of(collection)).operations >= BRACKETS
    snapshot = f"`mnc snapshot {collection_argument(collection)}`"
    remedy = (
        f"run {snapshot}, which makes them remove it"
        if has_brackets
        else "remove it from their data"
    )
    return f"the document no longer exists, but consumers may still have it; {remedy}"


def _as_json(message: StreamMessage, read_subject: ReadSubject, home: str) -> str:
    """Return a line of JSON. Its id is Extended JSON, or null if subject and payload lack it."""
    cells = dict(zip(_COLUMNS, _cells(message, read_subject, home), strict=True))
    token = _id_of(message, read_subject)
    document_id = None if token is None else id_in_subject(token)
    return to_json({**cells, "seq": message.stream_seq, "id": document_id}).decode()


def document_of(message: StreamMessage, read_subject: ReadSubject) -> tuple[str, object]:
    """Return the key in a dead letter's subject, and the `_id` of its document.

    Raises ValueError, with a remedy in its text, if the event isn't about a document or if the
    `_id` is unknown.
    """
    operation = read_event(message, read_subject).operation
    if operation not in DOCUMENT_OPERATIONS:
        raise ValueError(
            f"{operation} is not an event of a document; notify the consumers yourself"
        )
    collection, parts = parts_of(message, read_subject, {})
    if collection is not None:
        with suppress(ValueError):
            return collection, document_id_in(parsed(message.payload))
        known = "" if parts is None or parts.document_id == NO_DOCUMENT else parts.document_id
        with suppress(ValueError):
            document_id = decode_document_id(known or "")
            if not isinstance(document_id, Digest):
                return collection, document_id
    raise ValueError("its _id is unknown; write to the document, which publishes it")


def _shown_key(message: StreamMessage, read_subject: ReadSubject, home: str) -> str:
    """Return the present key of a dead letter's collection, safe to print."""
    key = present_key(message, home=home)
    return read_event(message, read_subject).collection if key is None else printable(key)


def _cells(message: StreamMessage, read_subject: ReadSubject, home: str) -> tuple[str, ...]:
    event = read_event(message, read_subject)
    stored_at = datetime.fromtimestamp(message.stored_at_s, UTC)
    token = _id_of(message, read_subject)
    return (
        str(message.stream_seq),
        f"{stored_at:%Y-%m-%dT%H:%M:%SZ}",
        _shown_key(message, read_subject, home),
        "-" if token is None else readable_id(token),
        event.dead_letter or "",
        printable(message.headers.get(ERROR_HEADER, "")),
    )


def _id_of(message: StreamMessage, read_subject: ReadSubject) -> str | None:
    """Return the document's id as a subject token, from the payload or the original subject."""
    parts = read_subject(message.headers.get(SUBJECT_HEADER, ""))
    return id_in_payload(parsed(message.payload)) or (parts and parts.document_id)
