"""Find the filters that pass nothing of one collection, and why. Blocking, so use it in a thread.

A filter that passes nothing is a *miss*. That is normal for a query such as one for failed jobs.
It is a mistake if it has a *cause*: the filter doesn't fit the collection's fields or their types.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from typing import Any, Final, NamedTuple, Self

import pymongo
from bson.raw_bson import RawBSONDocument
from pymongo.errors import ExecutionTimeout, NetworkTimeout

from mnc.config import NO_PIPELINE, NO_QUERY, CollectionSettings, parse_query, pipeline_stages
from mnc.config.filter_mistakes import rejects_all
from mnc.errors import Reason
from mnc.model import WRITES, Namespace, QueryEvidence
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.expectations import Query, expectations, without_unmet
from mnc.mongo.filters.pipeline import Stage, adapted_stages
from mnc.mongo.filters.probes import SAMPLE, SAMPLE_S

_MAX_EXPECTATIONS: Final = 20
"""A query may have thousands of conditions. The further ones are assumed to fit."""

_SEARCH_S: Final = 1.0
"""Enough to find a rare match with an index, or in a collection of moderate size."""

_IF_NO_MATCH: Final = (
    "unless matches are rare, check the filter's field paths, values and types with `mnc preview`"
)
_IF_MISFIT: Final = (
    "correct the setting, or move it to a [[collections]] section for the collections that it is "
    "meant for"
)


class Miss(NamedTuple):
    """A filter that passes nothing of a collection. Its texts name fields, but no values."""

    what: str
    """A sentence with `{}` in place of the collections."""
    cause: str = ""
    """Why the filter can't pass anything; empty if it fits the collection."""

    def reason(self, collections: str) -> Reason:
        """Return the text for some collections, with a remedy."""
        what = self.what.format(collections)
        if not self.cause:
            return Reason(what, _IF_NO_MATCH)
        return Reason(f"{what}, because {self.cause}", _IF_MISFIT)


def can_miss(own: CollectionSettings) -> bool:
    """Return whether these settings have a filter that `find_misses` examines."""
    return bool(own.document_filters or own.mongo_watch_updates_of or own.mongo_include_fields)


def find_misses(
    connection: MongoConnection,
    namespace: Namespace,
    own: CollectionSettings,
    evidence: QueryEvidence,
) -> Sequence[Miss] | None:
    """Return a collection's misses, or None if it is too early to tell. Raises PyMongoError.

    If the collection is empty, as an outbox usually is, a dropped document serves as the sample.
    """
    has_matched, dropped = evidence
    sample = _Sample(connection, namespace, [SAMPLE])
    query = None if has_matched or own.mongo_query == NO_QUERY else parse_query(own.mongo_query)
    if replace(sample, stages=[]).has({}):
        return [*_of_query(sample, query), *_of_pipeline(sample, own), *_of_lists(sample, own)]
    if dropped is None:
        return None
    example = [{"$documents": {"$literal": [RawBSONDocument(dropped)]}}]
    return [*_of_query(replace(sample, stages=example), query)] or None


@dataclass(frozen=True)
class _Sample:
    """The documents or events that some stages produce from a collection."""

    connection: MongoConnection
    namespace: Namespace
    stages: Sequence[Stage]
    has_collation: bool = True
    """Whether the collection's collation applies. A change stream has none."""

    def then(self, *stages: Stage) -> Self:
        return replace(self, stages=[*self.stages, *stages])

    def has(self, query: Query) -> bool:
        return bool(self._read(_first_match(query)))

    def matched(self, queries: Mapping[str, Query]) -> Collection[str]:
        """Return the names of the queries that match any document."""
        (found,) = self._read([{"$facet": {it: _first_match(queries[it]) for it in queries}}])
        return [name for name in found if found[name]]

    def _read(self, stages: Sequence[Stage]) -> Sequence[Mapping[str, Any]]:
        pipeline = [*self.stages, *stages]
        fields: dict[str, object] = {"pipeline": pipeline, "cursor": {}}
        if not self.has_collation:
            fields["collation"] = {"locale": "simple"}
        if "$documents" in pipeline[0]:
            fields["aggregate"] = 1  # in place of the collection's name
        with pymongo.timeout(SAMPLE_S):
            reply = self.connection.read(self.namespace, "aggregate", **fields)
        return [*reply["cursor"]["firstBatch"]]


def _first_match(query: Query) -> Sequence[Stage]:
    return [{"$match": query}, {"$limit": 1}, {"$count": "found"}]


def _cause(sample: _Sample, query: Query, *, below: str = "") -> str:
    """Return why a query without a match can't have one, by its paths that start with `below`."""
    expected = [it for it in dict.fromkeys(expectations(query)) if it.path.startswith(below)]
    unmet = {
        it: why
        for it in expected[:_MAX_EXPECTATIONS]
        if (why := it.why_unmet(sample.matched(it.probes())))
    }
    rest, causes = without_unmet(query, unmet)
    # In `{"status": "failed", "error.code": 5}`, `error` may be absent only because no job failed.
    return ", and ".join(causes) if causes and sample.has(rest) else ""


def _of_query(sample: _Sample, query: Query | None) -> Iterator[Miss]:
    if query is not None and not sample.has(query):
        cause = _cause(sample, query)
        if not (cause and _has_rare_match(sample, query)):
            yield Miss("MONGO_QUERY matches no sampled document of {}", cause)


def _has_rare_match(sample: _Sample, query: Query) -> bool:
    """Search the whole collection for a moment, because a sample misses a rare field."""
    with suppress(ExecutionTimeout, NetworkTimeout), pymongo.timeout(_SEARCH_S):
        return replace(sample, stages=[]).has(query)
    return False


def _of_lists(sample: _Sample, own: CollectionSettings) -> Iterator[Miss]:
    watched = own.mongo_watch_updates_of if "update" in own.operations else ()
    lists = {
        "MONGO_WATCH_UPDATES_OF drops the updates of {}": watched,
        "MONGO_INCLUDE_FIELDS keeps only the ids of {}": own.mongo_include_fields,
    }
    for what, paths in lists.items():
        has_any = {"$or": [{it: {"$exists": True}} for it in paths]}
        if paths and not sample.has(has_any) and not _has_rare_match(sample, has_any):
            yield Miss(what, "no sampled document has any of the listed fields")


def _of_pipeline(sample: _Sample, own: CollectionSettings) -> Iterator[Miss]:
    if own.mongo_pipeline == NO_PIPELINE:
        return
    occasions = {"in a change event": own.operations.intersection(WRITES)}
    if own.takes_snapshots:
        occasions["in a snapshot"] = frozenset({"read"})
    # After any other stage, the fields may no longer be those of the collection.
    leading = takewhile(lambda it: "$match" in it, pipeline_stages(own.mongo_pipeline))
    query = {"$and": [{}, *(it["$match"] for it in leading)]}
    for occasion, operations in occasions.items():
        # `setting_mistakes` reports a pipeline that rejects these operations outright.
        if possible := [it for it in operations if not rejects_all(own, it)]:
            events = _as_events(sample, possible)
            if not events.then(*adapted_stages(own.mongo_pipeline)).has({}):
                what = f"MONGO_PIPELINE filters out every sampled document of {{}} {occasion}"
                yield Miss(what, _cause(events, query, below="fullDocument"))
                return


def _as_events(sample: _Sample, operations: Collection[str]) -> _Sample:
    """Simulate each operation on each document, as a change that has just set all fields."""

    def only_in(value: object, *names: str) -> object:
        return {"$cond": [{"$in": ["$operation", names]}, value, "$$REMOVE"]}

    database, collection = sample.namespace
    update = {"updatedFields": "$document", "removedFields": [], "truncatedArrays": []}
    event = {
        "operationType": "$operation",
        "ns": {"$literal": {"db": database, "coll": collection}},
        "documentKey": {"_id": "$_id"},
        "fullDocument": only_in("$document", "read", "insert", "update", "replace"),
        "fullDocumentBeforeChange": only_in("$document", "update", "replace", "delete"),
        "updateDescription": only_in(update, "update"),
        "wallTime": only_in("$$NOW", *WRITES),
        "clusterTime": only_in("$$CLUSTER_TIME", *WRITES),
    }
    return replace(sample, has_collation=False).then(
        {"$project": {"document": "$$ROOT", "operation": sorted(operations)}},
        {"$unwind": "$operation"},
        {"$replaceWith": event},
    )
