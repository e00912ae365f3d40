"""Fetch many documents by `_id`, in few round trips. Blocking, so use it in a thread.

Updates without their document (`mnc.mongo.changes.update_lookup`) and documents that may have moved
to another shard (`mnc.mongo.changes.sharded_events`) are both looked up here.

Each collection needs one query with `$in`. A reply of a change stream often concerns dozens of
collections, so the queries of one database are combined with `$unionWith` into a single command.
That is not possible in two cases, in which a collection gets a command of its own:

- The collection has a collation. All parts of an aggregation share one collation, and a query can't
  use the index of `_id` unless it has the collection's collation.
- The server is MongoDB 6.0, whose change streams find a collection by its UUID. Only the main
  collection of a command can be checked against a UUID. Later versions look up by name.

Ids and documents stay raw BSON throughout, because decoding and encoding changes some values.
"""

import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple, TypeAlias

import bson
from bson.binary import UUID_SUBTYPE
from bson.raw_bson import RawBSONDocument
from bson.timestamp import Timestamp
from pymongo.errors import OperationFailure

from mnc.encode.raw_events import read_id
from mnc.model import ClusterTime
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.failures import DENIED
from mnc.mongo.connection.read_member import ReadMember
from mnc.mongo.decode.incremental_decoder import Span, as_document, elements
from mnc.mongo.decode.raw_documents import RAW
from mnc.mongo.documents.paging import read_all, read_all_bson

RawId: TypeAlias = bytes
"""The BSON of a document that has only the field `_id`."""

_ID_NAME: Final = b"_id\x00"
_TYPE_AT: Final = 4
"""The offset of the first element's type in a BSON document, after the document's length."""
_ID_VALUE_AT: Final = _TYPE_AT + 1 + len(_ID_NAME)

_STRING: Final = 0x02
_ONE_SPELLING: Final = frozenset({0x05, 0x07, 0x09, 0x10, 0x12})
"""BSON types of which two values are equal only if their bytes are: binary data, ObjectId, date,
int32 and int64."""

_MONGODB_7_0: Final = 21
"""The wire protocol version of MongoDB 7.0."""

_MAX_UNIONS: Final = 190
"""The most collections in one command. Each takes a stage of the pipeline, and the first takes two.
MongoDB allows 1,000 stages, but only 200 in a debug build, such as the one that `mnc up` installs.
The remaining stages are left for those that a mongos adds."""

_MAX_KNOWN_COLLECTIONS: Final = 20_000
"""Bounds the cache of index kinds, for deployments that keep creating and dropping collections."""

_EXPLAIN_S: Final = 1.0
"""How long one lookup may spend on `explain`, which takes a round trip for each new collection."""


class Target(NamedTuple):
    """A collection to search."""

    database: str
    collection: str
    uuid: bytes | None = None
    """The UUID that the collection had at the time of the change; None accepts any collection."""


class CannotLookUpError(Exception):
    """A bulk lookup would be slow, or might not find the same documents as MongoDB's own lookup."""


class _IdIndex(Enum):
    """How a collection finds an `_id`. It never changes while the collection keeps its UUID."""

    SIMPLE = auto()
    COLLATED = auto()
    NONE = auto()
    """The collection is gone, or it is clustered. To answer `$in`, MongoDB scans a clustered
    collection from the least to the greatest id, and version 6.0 scans all of it."""


class DocumentLookup:
    """Fetches documents from one member. All methods raise PyMongoError."""

    def __init__(
        self, connection: MongoConnection, member: ReadMember, *, without: Collection[str] = ()
    ) -> None:
        """`without` has paths that MongoDB leaves out. None may be in `_id`, or in another one."""
        self._projection = dict.fromkeys(without, 0)
        self._connection = connection
        self._member = member
        self._indexes: dict[Target, _IdIndex] = {}

    def find(
        self, ids: Mapping[Target, Collection[RawId]], *, after: ClusterTime, max_bytes: int | None
    ) -> Mapping[Target, Sequence[bytes]]:
        """Return the BSON of the documents with these ids, in no particular order.

        The documents are majority-committed, and include every change up to the time `after`.
        MongoDB also returns a document whose id is merely equal to a requested one, such as 1.0
        for 1, and in a sharded collection it may return several documents for one id.

        Raises ResultTooLargeError if the documents exceed `max_bytes` together. For targets with a
        UUID, raises CannotLookUpError or OperationFailure if the collection is gone or clustered.
        """
        self._learn_indexes([it for it in ids if it.uuid and it not in self._indexes])
        if unindexed := [target for target in ids if self._indexes.get(target) is _IdIndex.NONE]:
            for target in unindexed:
                del self._indexes[target]  # a collection that is gone may be renamed back
            raise CannotLookUpError
        at = Timestamp(after.seconds, after.increment)
        read_concern = {"readConcern": {"level": "majority", "afterClusterTime": at}}
        found: dict[Target, list[bytes]] = {target: [] for target in ids}
        for group in self._groups(ids):
            if len(group) > 1:
                command = _union(group, ids, self._projection)
            else:
                command = _find(group[0], ids[group[0]], self._projection)
            with self._connection.calling(group[0].database) as database:
                raws = read_all_bson(
                    database, command | read_concern, member=self._member, max_bytes=max_bytes
                )
            if max_bytes is not None:
                max_bytes -= sum(map(len, raws))
            if len(group) == 1:
                found[group[0]] += raws
                continue
            for raw in raws:
                name_end = raw.index(0, _TYPE_AT)
                found[group[int(raw[_TYPE_AT + 1 : name_end])]].append(raw[name_end + 1 : -1])
        return found

    def are_distinct(self, target: Target, ids: Collection[RawId]) -> bool:
        """Return True if MongoDB can't consider any two of these ids equal. Never blocks."""
        types = {raw_id[_TYPE_AT] for raw_id in ids}
        if types == {_STRING}:
            return self._indexes.get(target) is _IdIndex.SIMPLE
        return len(ids) == 1 or (len(types) == 1 and types <= _ONE_SPELLING)

    def count_commands(self, targets: Collection[Target]) -> int:
        """Return how many commands `find` is expected to send for these targets. Never blocks."""
        return sum(1 for _ in self._groups(targets))

    def _groups(self, targets: Collection[Target]) -> Iterator[Sequence[Target]]:
        """Yield the targets that share a command."""
        by_database = defaultdict[str, list[Target]](list)
        for target in targets:
            is_simple = self._indexes.get(target, _IdIndex.SIMPLE) is _IdIndex.SIMPLE
            if len(targets) > 1 and target.uuid and is_simple and self._server_looks_up_by_name():
                by_database[target.database].append(target)
            else:
                yield [target]
        for shared in by_database.values():
            for begin in range(0, len(shared), _MAX_UNIONS):
                yield shared[begin : begin + _MAX_UNIONS]

    def _server_looks_up_by_name(self) -> bool:
        servers = self._connection.client.topology_description.known_servers
        versions = [server.max_wire_version for server in servers]
        return min(versions, default=0) >= _MONGODB_7_0

    def _learn_indexes(self, targets: Collection[Target]) -> None:
        """Find out how these collections index their `_id`. Raises CannotLookUpError."""
        if len(self._indexes) > _MAX_KNOWN_COLLECTIONS:
            self._indexes.clear()
            raise CannotLookUpError
        deadline = time.monotonic() + _EXPLAIN_S
        for database in {target.database for target in targets}:
            within = [target for target in targets if target.database == database]
            try:
                self._indexes |= self._list_indexes(database, within)
            except OperationFailure as error:
                if error.code not in DENIED:
                    raise
                for target in within:
                    if time.monotonic() > deadline:
                        raise CannotLookUpError from None
                    self._indexes[target] = self._explain_index(target)

    def _list_indexes(self, database: str, targets: Sequence[Target]) -> Mapping[Target, _IdIndex]:
        """Find the index kinds of all targets at once. Needs the privilege `listCollections`."""
        names = [target.collection for target in targets]
        command = {"listCollections": 1, "filter": {"name": {"$in": names}, "type": "collection"}}
        with self._connection.calling(database) as within:
            entries = read_all(within, command, member=self._member)
        listed = {}
        for entry in entries:
            options = entry["options"]
            if "clusteredIndex" not in options:
                target = Target(database, entry["name"], bytes(entry["info"].get("uuid", b"")))
                listed[target] = _IdIndex.COLLATED if "collation" in options else _IdIndex.SIMPLE
        return {target: listed.get(target, _IdIndex.NONE) for target in targets}

    def _explain_index(self, target: Target) -> _IdIndex:
        """Find the index kind of one target. Needs only the privilege `find`."""
        find = {"find": target.collection, "filter": {"_id": {"$in": [0, 1]}}}
        with self._connection.calling(target.database) as database:
            reply = database.command(
                {"explain": find, "verbosity": "queryPlanner"},
                codec_options=RAW,
                read_preference=self._member,
            )
        # The layout of a plan depends on the version and on sharding, but these fields don't.
        if b"\x02indexName\x00" not in reply.raw:
            return _IdIndex.NONE
        return _IdIndex.COLLATED if b"\x03collation\x00" in reply.raw else _IdIndex.SIMPLE


def _find(
    target: Target, ids: Collection[RawId], projection: Mapping[str, int]
) -> dict[str, object]:
    """Return the command for the documents of one collection."""
    # With room for one more document, MongoDB closes the cursor without another round trip.
    command = {"find": target.collection, "filter": id_filter(ids), "batchSize": len(ids) + 1}
    if projection:
        command["projection"] = projection
    if target.uuid is not None:
        command["collectionUUID"] = bson.Binary(target.uuid, UUID_SUBTYPE)
    return command


def _union(
    targets: Sequence[Target],
    ids: Mapping[Target, Collection[RawId]],
    projection: Mapping[str, int],
) -> dict[str, object]:
    """Return the command for the documents of several collections of one database.

    Each result wraps a document in a field that is named after the index of its target, such as
    `{"2": {"_id": 7, ...}}`, because MongoDB doesn't guarantee the order of a union.
    """
    removal = [{"$project": projection}] if projection else []
    first, *others = (
        [{"$match": id_filter(ids[target])}, *removal, {"$replaceWith": {str(index): "$$ROOT"}}]
        for index, target in enumerate(targets)
    )
    unions = [
        {"$unionWith": {"coll": target.collection, "pipeline": pipeline}}
        for target, pipeline in zip(targets[1:], others, strict=True)
    ]
    return {
        "aggregate": targets[0].collection,
        "pipeline": [*first, *unions],
        "collation": {"locale": "simple"},
        "cursor": {"batchSize": sum(len(ids[target]) for target in targets) + 1},
    }


def id_filter(ids: Collection[RawId]) -> Mapping[str, object]:
    """Return the query for the documents with these ids, which stay the same byte for byte."""
    items = [
        b"%c%d\x00%b" % (raw_id[_TYPE_AT], index, raw_id[_ID_VALUE_AT:-1])
        for index, raw_id in enumerate(ids)
    ]
    array = b"\x04$in\x00" + as_document(b"".join(items))  # 4 is the BSON type of arrays
    return {"_id": RawBSONDocument(as_document(array))}


def id_of(document: bytes) -> RawId:
    """Return the id in the BSON of a document or a `documentKey`; empty if there is none."""
    if raw_id := read_id(document):
        return raw_id
    for begin, value, end in elements(document, Span(_TYPE_AT, len(document) - 1)):
        if document[begin + 1 : value] == _ID_NAME:
            return as_document(document[begin:end])
    return b""
