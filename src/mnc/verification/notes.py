"""What `mnc verify` knows of documents: it reads them from messages, and keeps notes on disk.

The documents of the collection are encoded as messages, too, so that both sides are read alike.

The notes have a digest of each document, in a temporary SQLite database. They survive the end of
the process, but not a power cut: then the verification starts again.
"""

import re
import shutil
import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from hashlib import blake2b
from itertools import chain
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Self

from mnc.config import CollectionSettings
from mnc.encode.bson_json import to_extended_json
from mnc.encode.document_id import (
    Digest,
    decode_document_id,
    encode_document_id,
    from_extended_json,
    from_key,
)
from mnc.encode.headers import ID_OF_DOCUMENT_HEADER, TYPE_HEADER, subject_of
from mnc.encode.raw_events import Plan, RawEvent, Value, to_frames
from mnc.encode.subject import SubjectTemplate
from mnc.errors import ConfigError
from mnc.json_text import Object, Raw, field, from_json, reader_of, to_json
from mnc.model import DOCUMENT_OPERATIONS, NO_MESSAGE, ChangeEvent, StreamSeq
from mnc.resolve import read_reference

Content = bytes | str
"""The digest of a document, or GONE; or, as text, why the document isn't known."""

GONE: Final = b""

_DOCUMENT: Final = Plan.of(frames=to_frames({"read": (Value("fullDocument", is_required=True),)}))

_NO_DOCUMENT: Final = "its last event has no document"
_CUT: Final = "its last event lacks a field that is over MongoDB's limit"
_OTHER_FORM: Final = "its last message has another form than NATS_PAYLOAD says"
_NO_PAYLOAD: Final = "the payload of its last event can't be read from the object store"

EXPIRED: Final = "its events may have expired"

_MISSING: Final = Raw()


class _Event(Object):
    """What counts of a change event. Values stay as they are written."""

    operation: str = field(name="operationType")
    key: Raw = field(name="documentKey", default=_MISSING)
    document: Raw = field(name="fullDocument", default=_MISSING)
    truncated: Raw = _MISSING


_read_event: Final = reader_of(_Event)

_HAS_TYPES: Final = re.compile(rb'\{"\$number(?:Int|Long|Double)":"')
"""Canonical Extended JSON has them, and is compared as relaxed, because NATS_PAYLOAD may change."""

_BEGIN: Final = b'{"_id":{"'
"""What an event of mnc begins with. Other publishers write spaces, for example."""


class Version(NamedTuple):
    """What a message says."""

    operation: str
    key: str | None
    """The document's id as in subjects; None if the message concerns no single document."""
    content: Content = GONE


class MessageReader:
    """Reads the messages of the collections with the same settings."""

    def __init__(
        self, settings: CollectionSettings, template: SubjectTemplate, *, are_mixed: bool = False
    ) -> None:
        """`template` is that of their subjects; if they `are_mixed`, earlier ones had another."""
        self._template = template
        self._are_mixed = are_mixed
        self._form = settings.nats_payload
        self._has_events = settings.has_change_events
        looks_up = settings.mongo_full_document == "updateLookup"
        self._missing: Content = GONE if looks_up else _NO_DOCUMENT
        """What an update without a document means: a look-up found none, or there is no image."""
        # Then a message has the document as compiled code writes it.
        self._is_whole = settings.nats_payload == "event" and not settings.hidden_fields

    def read(self, subject: str, headers: Mapping[str, str], payload: bytes) -> Version:
        """Return what a message says, also if it comes from another publisher than mnc."""
        parts = self._template.read(subject)
        key = None if parts is None else parts.document_id
        if self._are_mixed:
            key = None if self._has_events else _id_in_any_subject(subject, headers) or key
        content: Content
        try:
            if _is_elsewhere(headers, payload):
                event = _read_event(payload)
                operation, content = event.operation, _NO_PAYLOAD
                key = key or _key_of(event)
            elif TYPE_HEADER in headers and not self._has_events:
                operation = headers[TYPE_HEADER].rpartition(".")[2]
                content = self._written(operation, payload)
            else:
                event = _read_event(payload)
                operation = event.operation
                content = self._of_event(event, is_compact=payload.startswith(_BEGIN))
                key = key or _key_of(event)
        except (ArithmeticError, LookupError, TypeError, ValueError):
            return Version("", key, _OTHER_FORM)
        if operation not in DOCUMENT_OPERATIONS:
            return Version(operation, None)
        return Version(operation, key, GONE if operation == "delete" else content)

    def read_document(self, change: ChangeEvent) -> tuple[str, bytes] | None:
        """Return the key and content that `read` would find, or None if only a message can tell."""
        if not self._is_whole or not isinstance(change, RawEvent):
            return None
        written = change.write(_DOCUMENT)
        if written is None:
            return None
        document, _ = written
        return change.encoded_id, _digest(document)

    def _of_event(self, event: _Event, *, is_compact: bool) -> Content:
        if not self._has_events:
            return _OTHER_FORM
        if event.truncated:
            return _CUT
        if not event.document:
            return _NO_DOCUMENT
        document = bytes(event.document)
        if document == b"null":
            return self._missing
        if _HAS_TYPES.search(document):
            return _digest(to_extended_json({"": from_extended_json(from_json(document))})[4:-1])
        return _digest(document if is_compact else to_extended_json(from_json(document)))

    def _written(self, operation: str, payload: bytes) -> Content:
        """Return the document of a message that isn't MongoDB's change event."""
        if operation not in DOCUMENT_OPERATIONS or not payload:
            return GONE
        if self._form == "document":
            return _digest(payload)
        document = from_json(payload)["after"]
        return self._missing if document is None else _digest(document.encode())


def _key_of(event: _Event) -> str | None:
    """Return the id of an event's document as in subjects; None if it concerns no document."""
    if event.operation not in DOCUMENT_OPERATIONS:
        return None
    return encode_document_id(from_extended_json(from_json(bytes(event.key))["_id"]))


def _id_in_any_subject(subject: str, headers: Mapping[str, str]) -> str | None:
    """Return the token of a subject that has the id in the headers, which lacks its type there."""
    # The longest, because a partition may have the number that an id has as text.
    for token in sorted(subject.split("."), key=len, reverse=True):
        with suppress(ValueError):
            found = decode_document_id(token)
            if isinstance(found, Digest) or subject_of(found) == headers.get(ID_OF_DOCUMENT_HEADER):
                return from_key(token)
    return None


def _is_elsewhere(headers: Mapping[str, str], payload: bytes) -> bool:
    """Return whether a message still refers to its payload, because that couldn't be read."""
    try:
        return read_reference(headers, payload) is not None
    except ValueError:
        return False


def _digest(document: bytes) -> bytes:
    return blake2b(document, digest_size=16).digest()


DEAD_LETTER: Final = "its last change is the dead letter"
"""How the explanation of a difference begins if the stream has a dead letter instead."""

Result = Literal["missing", "extra", "changed", "unknown"]
"""How a document in the copy differs: it is missing, shouldn't be there, or has another content.

"unknown" means that it can't be compared.
"""


class Progress(NamedTuple):
    """How far a verification is."""

    next_seq: StreamSeq = StreamSeq(1)
    """The first message that wasn't read yet."""
    emptied_at: StreamSeq = NO_MESSAGE
    """The message after which nothing was left of the documents before it."""
    snapshot_at: StreamSeq = NO_MESSAGE
    """The last message that began a snapshot."""
    after: str = ""
    """The last document that was read, as `mongo.documents.Document.key`."""
    until: str = ""
    """The last document to read, in the same form; empty until it is known."""
    documents: int = 0
    is_read: bool = False
    """Whether the whole collection was read."""


class Stored(NamedTuple):
    """What the stream has of a document."""

    stream_seq: StreamSeq = NO_MESSAGE
    """Its last message; 0 if there is none."""
    content: Content = GONE


class Suspect(NamedTuple):
    """A document that seems to differ, and what the last look at it has found."""

    key: str
    """Its id, as in subjects."""
    document_id: str
    """Its id in Extended JSON; empty if it is only known from the stream."""
    stored: Stored = Stored()
    """What the stream had."""
    content: Content = GONE
    """What the collection had."""


class Difference(NamedTuple):
    """A document that differs, or can't be compared."""

    key: str
    result: Result
    explanation: str
    stream_seq: StreamSeq = NO_MESSAGE
    """The last message about it; 0 if there is none."""


_FREE_BYTES: Final = 100 * 1024 * 1024
"""How much of the disk to leave free: others may need it more, such as an instance's Raft state."""

_SETUP: Final = """
PRAGMA locking_mode = EXCLUSIVE;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = OFF;
PRAGMA cache_size = -8192; -- in KiB
"""

_FORMAT: Final = 3
"""The version of these tables. Notes of another one aren't continued."""

_TABLES: Final = """
CREATE TABLE IF NOT EXISTS progress (identity TEXT PRIMARY KEY, content BLOB);
CREATE TABLE IF NOT EXISTS document (
    key TEXT PRIMARY KEY, seq INTEGER, content, is_equal INTEGER
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS suspect (
    key TEXT PRIMARY KEY, document_id TEXT, seq INTEGER, stored, content
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS difference (
    key TEXT PRIMARY KEY, result TEXT, explanation TEXT, seq INTEGER
) WITHOUT ROWID;
"""

_STORE: Final = """
INSERT INTO document VALUES {rows} ON CONFLICT DO UPDATE
SET seq = excluded.seq, content = excluded.content, is_equal = 0 WHERE excluded.seq > document.seq
"""

_MATCH: Final = """
SELECT json_group_array(column1) FROM (VALUES {rows}) JOIN document
ON key = column2 AND content = column3 AND seq > ?
"""

_EQUAL: Final = "UPDATE document SET is_equal = 1 WHERE key IN ({rows})"

_ROWS: Final = 500
"""How many rows a statement has. With one for each, Python's lock would change hands each time."""


class Notes:
    """What a verification of one collection has found so far, on disk.

    Every method blocks. Use it from any thread, but only from one at a time.

    All methods raise ConfigError if the disk is full or the file can't be used.
    """

    def __init__(self, path: Path, database: sqlite3.Connection, identity: str) -> None:
        self._path = path
        self._database = database
        self._identity = f"{_FORMAT} {identity}"
        with _translated(path):
            self.progress = self._load()

    @classmethod
    @contextmanager
    def open(cls, path: Path, *, identity: str) -> Iterator[Self]:
        """Open the file, or create it, and its folder. Other notes than those of `identity` go."""
        with _translated(path):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            database = sqlite3.connect(
                path, timeout=1, isolation_level=None, check_same_thread=False
            )
        with closing(database):
            yield cls(path, database, identity)

    def remove(self) -> None:
        """Remove the file, and its folder if nothing else is in it."""
        self._database.close()
        for suffix in ("", "-wal", "-shm"):
            self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)
        with suppress(OSError):  # another verification uses it
            self._path.parent.rmdir()

    def store(self, versions: Iterable[tuple[StreamSeq, Version]], progress: Progress) -> None:
        """Store what messages say about documents."""
        with self._transaction(progress):
            rows = [(version.key, seq, version.content) for seq, version in versions]
            self._execute_with_rows(_STORE, "(?,?,?,0)", rows)

    def match(self, documents: Sequence[tuple[str, bytes]]) -> Sequence[bool]:
        """Say which documents the stream has with this content."""
        numbered = [(number, *document) for number, document in enumerate(documents)]
        with _translated(self._path):
            found = self._execute_with_rows(_MATCH, "(?,?,?)", numbered, self.progress.emptied_at)
        equal = {number for (numbers,) in found for number in from_json(numbers)}
        return [number in equal for number in range(len(documents))]

    def find(self, keys: Iterable[str]) -> Mapping[str, Stored]:
        """Return what the stream has of each document."""
        query = "SELECT seq, content FROM document WHERE key = ?"
        emptied_at = self.progress.emptied_at
        found = {}
        with _translated(self._path):
            for key in keys:
                row = self._database.execute(query, (key,)).fetchone()
                stored = Stored() if row is None or row[1] == EXPIRED else Stored(*row)
                found[key] = Stored(emptied_at, GONE) if stored.stream_seq < emptied_at else stored
        return found

    def compared(
        self,
        equal: Collection[str],
        suspects: Iterable[Suspect],
        progress: Progress,
        *,
        expired: Collection[str] = (),
    ) -> None:
        """Note which documents are equal and which have to be looked at again.

        The `expired` ones have no message, and stay unknown unless one follows.
        """
        with self._transaction(progress):
            rows = [(key, EXPIRED) for key in expired]
            self._execute_with_rows(_STORE, "(?,0,?,1)", rows)
            self._note(equal, suspects)

    def suspect_others(self) -> None:
        """Suspect all documents that the stream has and that weren't equal yet.

        After a drop or a snapshot, expiry explains nothing, so those without a message count, too.
        """
        with self._transaction(self.progress):
            self._database.execute(
                "INSERT OR IGNORE INTO suspect SELECT key, '', 0, x'', x'' FROM document "
                "WHERE (NOT is_equal AND content <> x'' AND seq > :at) OR (seq = 0 AND :at > 0)",
                {"at": self.progress.emptied_at},
            )

    def suspects(self, *, after: str, limit: int) -> Sequence[Suspect]:
        """Return the next suspects after a key that aren't decided, in the order of their keys."""
        with _translated(self._path):
            rows = self._database.execute(
                "SELECT * FROM suspect WHERE key > ? "
                "AND key NOT IN (SELECT key FROM difference) ORDER BY key LIMIT ?",
                (after, limit),
            )
            return [
                Suspect(key, document_id, Stored(seq, stored), content)
                for key, document_id, seq, stored, content in rows
            ]

    def look(
        self,
        equal: Collection[str],
        *,
        suspects: Iterable[Suspect] = (),
        differences: Iterable[Difference] = (),
    ) -> None:
        """Note which suspects are equal after all, which still seem to differ, and which do.

        If the verification is interrupted, it looks at the differences again, because they may have
        been repaired.
        """
        with self._transaction(self.progress):
            keys = [(key,) for key in equal]
            self._database.executemany("DELETE FROM suspect WHERE key = ?", keys)
            self._note(equal, suspects)
            self._database.executemany("INSERT INTO difference VALUES (?, ?, ?, ?)", differences)

    def suspect_expired(self, keys: Collection[str]) -> None:
        """Suspect those of these documents that were noted as expired."""
        with self._transaction(self.progress):
            suspect = (
                "INSERT OR IGNORE INTO suspect SELECT key, '', 0, x'', x'' FROM document "
                "WHERE seq = 0 AND key IN ({rows})"
            )
            for statement in (suspect, "DELETE FROM document WHERE seq = 0 AND key IN ({rows})"):
                self._execute_with_rows(statement, "?", [(key,) for key in keys])

    def note_dead_letter(self, key: str, stream_seq: StreamSeq) -> None:
        """Explain a difference by a dead letter, if that is later than its last message."""
        with self._transaction(self.progress):
            self._database.execute(
                "UPDATE difference SET explanation = ? WHERE key = ? AND seq < ?",
                (f"{DEAD_LETTER} {stream_seq}", key, stream_seq),
            )

    def note_horizon(self, horizon: float) -> None:
        """Withdraw the differences that rest on a message before `horizon`, or on none.

        A later message may have expired before it was read. A dead letter remains a difference.
        """
        with self._transaction(self.progress):
            self._database.execute(
                "UPDATE difference SET result = 'unknown', explanation = ? "
                "WHERE seq < ? AND result <> 'unknown' AND explanation NOT LIKE ?",
                (EXPIRED, horizon, f"{DEAD_LETTER}%"),
            )

    def differences(self) -> Iterator[Difference]:
        """Yield the differences in the order of their keys."""
        with _translated(self._path):
            for row in self._database.execute("SELECT * FROM difference ORDER BY key"):
                yield Difference(*row)

    def unknown(self) -> Mapping[str, int]:
        """Return the reasons for which equal documents have an unknown content, with counts."""
        with _translated(self._path):
            rows = self._database.execute(
                "SELECT content, count(*) FROM document "
                "WHERE is_equal AND typeof(content) = 'text' AND seq >= ? GROUP BY content",
                (self.progress.emptied_at,),
            )
            return dict(rows)

    def _note(self, equal: Collection[str], suspects: Iterable[Suspect]) -> None:
        self._execute_with_rows(_EQUAL, "?", [(key,) for key in equal])
        rows = ((key, written, *stored, content) for key, written, stored, content in suspects)
        self._database.executemany("INSERT OR REPLACE INTO suspect VALUES (?, ?, ?, ?, ?)", rows)

    def _execute_with_rows(
        self, statement: str, of_row: str, rows: Sequence[Sequence[object]], *values: object
    ) -> Sequence[Any]:
        """Run a statement with `_ROWS` at a time in place of `{rows}`, and return what it finds."""
        found = []
        for begin in range(0, len(rows), _ROWS):
            part = rows[begin : begin + _ROWS]
            text = statement.format(rows=",".join([of_row] * len(part)))
            found += self._database.execute(text, [*chain.from_iterable(part), *values]).fetchall()
        return found

    def _load(self) -> Progress:
        self._database.executescript(_SETUP + _TABLES)
        row = self._database.execute("SELECT identity, content FROM progress").fetchone()
        if row is not None and row[0] == self._identity:
            self._database.execute("DELETE FROM difference")
            return Progress(**from_json(row[1]))
        for table in ("progress", "document", "suspect", "difference"):
            self._database.execute(f"DROP TABLE {table}")
        self._database.executescript(_TABLES)
        return Progress()

    @contextmanager
    def _transaction(self, progress: Progress) -> Iterator[None]:
        """Store `progress` together with what the block writes."""
        with _translated(self._path):
            if shutil.disk_usage(self._path.parent).free < _FREE_BYTES:
                raise OSError("less than 100 MB are free")
            with self._database:  # which commits, or rolls back after an error
                self._database.execute("BEGIN")
                yield
                self._database.execute(
                    "INSERT OR REPLACE INTO progress VALUES (?, ?)",
                    (self._identity, to_json(progress._asdict())),
                )
        self.progress = progress


@contextmanager
def _translated(path: Path) -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, OSError) as error:
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY:
            problem, remedy = f"another process uses {path}", "wait for its end"
        else:
            problem = f"can't use {path}: {error}"
            remedy = "name a folder on a disk with room, 100 bytes for each document"
        raise ConfigError("--state-dir", problem, remedy=remedy) from error
