"""Split a reply of a change stream into encoded events by collection. Pure."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, filterfalse

from mnc.encode.event import Encode, EncodeRun, token_of
from mnc.encode.raw_events import Defect, RawEvent, RawEvents, find_defects
from mnc.errors import MncError, explained
from mnc.model import (
    DOCUMENT_OPERATIONS,
    ENDINGS,
    ChangeEvent,
    EncodedEvent,
    Namespace,
    ResumeToken,
    collection_key,
)
from mnc.mongo.decoding import Events

FIRST_BATCH_SIZE = 32
"""How many events to ask for before their size is known: 3 MB if each has 100 KB."""

MAX_BATCH_SIZE = 999
"""The most events to ask for, equal to the largest batch that is published. With more, each reply
would leave a small rest to publish, and decoded they would take more than 5 MB."""

REPLY_TARGET_BYTES = 512 * 1024
"""The reply size to aim at. A reader holds up to three replies outside of the byte budget."""

_ENOUGH_EVENTS = 400
"""A reply with fewer may be larger, because each one costs as much CPU as fifty events."""

MAX_REPLY_BYTES = 3 * 1024 * 1024
"""How large it may be then. With documents of 10 KB, a backlog is stored a quarter faster."""


Operations = Callable[[str], Collection[str]]
"""Returns the operations to capture of a collection."""


@dataclass(slots=True, kw_only=True)
class CollectionEvents:
    """The events of one collection in a reply."""

    events: list[EncodedEvent] = field(default_factory=list)
    defects: Counter[Defect] = field(default_factory=Counter)
    """How many of `events` have each defect."""
    untold: Counter[str] = field(default_factory=Counter)
    """How often the collection was dropped or renamed, if its operations leave that out."""
    error: MncError | None = None
    """Why the event after `events` can't be encoded. The rest of the reply is ignored then."""
    begins_snapshot: bool = False
    """Whether a snapshot follows after `events`. The rest of the reply is ignored then, too."""


def demultiplex(
    changes: Iterable[ChangeEvent],
    *,
    frontiers: Mapping[str, ResumeToken],
    home: str,
    operations: Operations,
    encode: Encode,
    encode_run: EncodeRun | None = None,
) -> Mapping[str, CollectionEvents]:
    """Encode the events of the collections in `frontiers` that come after their frontier.

    Collections are given by their keys, and `home` is the database that MONGO_URI names. Events of
    a collection keep their order. An event that concerns several collections is encoded for each.
    `encode_run` only makes it quicker.

    Raises an unexpected error if there are several collections, because any of them may have caused
    it. For a single one, the events before it count.
    """
    found: dict[str, CollectionEvents] = {}
    if encode_run is not None and isinstance(changes, Events):
        add = partial(
            _add_run, found, encode_run, frontiers=frontiers, home=home, operations=operations
        )
        changes = chain.from_iterable(filterfalse(add, changes.runs()))
    try:
        _demultiplex(
            changes, found, frontiers=frontiers, home=home, operations=operations, encode=encode
        )
    except Exception as error:
        if len(frontiers) > 1:
            raise
        for collection in frontiers:
            own = found.setdefault(collection, CollectionEvents())
            if not own.begins_snapshot:
                own.error = own.error or explained(error)
    return found


def _add_run(
    found: dict[str, CollectionEvents],
    encode_run: EncodeRun,
    run: Iterable[ChangeEvent],
    *,
    frontiers: Mapping[str, ResumeToken],
    home: str,
    operations: Operations,
) -> bool:
    """Add a whole run to `found` if it only has new, ordinary changes; return whether it had."""
    if type(run) is not RawEvents:
        return False
    indexes: dict[str, list[int]] = {}
    last_kind: object = None
    of_kind: list[int] = []
    for index, identity in enumerate(run.identities):
        if identity is None:
            return False
        if identity[0] is not last_kind:
            namespace, operation = last_kind = identity[0]
            collection = collection_key(namespace["db"], namespace["coll"], home=home)
            if collection not in frontiers or operation not in operations(collection):
                of_kind = []
            elif collection in found or ResumeToken(identity[1]) > frontiers[collection]:
                of_kind = indexes.setdefault(collection, [])
            else:
                return False
        of_kind.append(index)
    encoded = {name: it for name in indexes if (it := encode_run(run, indexes[name], name))}
    if len(encoded) < len(indexes):
        return False
    for collection, events in encoded.items():
        own = found.get(collection) or found.setdefault(collection, CollectionEvents())
        if own.error is None and not own.begins_snapshot:
            own.events += events
    return True


def _demultiplex(
    changes: Iterable[ChangeEvent],
    found: dict[str, CollectionEvents],
    *,
    frontiers: Mapping[str, ResumeToken],
    home: str,
    operations: Operations,
    encode: Encode,
) -> None:
    """Do the same, and add to `found`."""
    wanted: Collection[str] = ()
    last_kind: object = None
    last_token: ResumeToken | None = None
    for change in changes:
        kind = _kind(change)
        _, operation = kind
        if operation not in DOCUMENT_OPERATIONS:
            # Every shard reports a rename, a drop or an index, all with the same token.
            token = token_of(change)
            if token == last_token:
                continue
            last_token = token
            _count_untold(found, change, token, frontiers, home=home, operations=operations)
        # Events of one kind usually follow one another, so `wanted` is kept for them. Renames
        # differ in their target.
        if kind != last_kind or operation == "rename":
            last_kind = kind
            wanted = [
                collection
                for collection in _concerned(change, frontiers, home)
                if collection in frontiers and operation in operations(collection)
            ]
        for collection in wanted:
            own = found.get(collection)
            if own is None:
                if token_of(change) <= frontiers[collection]:
                    continue
                own = found[collection] = CollectionEvents()  # all later events are new, too
            if own.error is not None or own.begins_snapshot:
                continue
            try:
                event = encode(change, collection)
            except MncError as error:
                own.error = error
            else:
                own.events.append(event)
                own.begins_snapshot = event.backfill is not None
                for defect in find_defects(change):
                    own.defects[defect] += 1


def _count_untold(
    found: dict[str, CollectionEvents],
    change: ChangeEvent,
    token: ResumeToken,
    frontiers: Mapping[str, ResumeToken],
    *,
    home: str,
    operations: Operations,
) -> None:
    """Count drops and renames of collections whose operations leave them out."""
    operation = change["operationType"]
    for collection in _concerned(change, frontiers, home) if operation in ENDINGS else ():
        is_new = collection in frontiers and token > frontiers[collection]
        if is_new and operation not in operations(collection):
            found.setdefault(collection, CollectionEvents()).untold[str(operation)] += 1


def _concerned(change: ChangeEvent, collections: Collection[str], home: str) -> Collection[str]:
    """Return the collections that a change concerns: one, two for a rename, or those of a database.

    The result may contain others than `collections`.
    """
    namespace, operation = _kind(change)
    key = _key(namespace, home)
    if key is None:
        match namespace:
            case {"db": database}:  # a change stream of all databases has those of others, too
                return [
                    it for it in collections if Namespace.of(it, home=home).database == database
                ]
        return collections
    if operation == "rename" and (target := _key(change.get("to"), home)):
        return key, target
    return (key,)


def _kind(change: ChangeEvent) -> tuple[object, object]:
    """Return the namespace and the operation, which for most events need no decoding."""
    if type(change) is RawEvent:
        return change.identity[0]
    return change.get("ns"), change["operationType"]


def _key(namespace: object, home: str) -> str | None:
    match namespace:
        case {"db": str(database), "coll": str(collection)}:
            return collection_key(database, collection, home=home)
    return None


def next_batch_size(current: int, *, events: int, size_bytes: int) -> int:
    """Return how many events to ask for after a reply of `events` events with `size_bytes`.

    Aims at REPLY_TARGET_BYTES, or at MAX_REPLY_BYTES for large events. It grows at most fourfold,
    so that large events after a few small ones don't make a reply far too large.
    """
    if events == 0:
        return current
    each_bytes = max(size_bytes, 1) / events
    enough = min(_ENOUGH_EVENTS, MAX_REPLY_BYTES // each_bytes)
    fitting = max(REPLY_TARGET_BYTES // each_bytes, enough)
    return max(1, min(int(fitting), current * 4, MAX_BATCH_SIZE))
