"""Find the filters that pass nothing of one collection, and why. Blocking, so use it in a thread.

A filter that passes nothing is a *miss*. That is normal for a query such as one for failed jobs.
It is a mistake if it has a *cause*: the filter doesn't fit the collection's fields or their types.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple

import pymongo
from bson.raw_bson import RawBSONDocument
from pymongo.errors import NetworkTimeout, OperationFailure

from mnc.config import NO_PIPELINE, NO_QUERY, CollectionSettings, parse_query
from mnc.config.filter_mistakes import rejects_all
from mnc.errors import Reason
from mnc.model import WRITES, Namespace, QueryEvidence
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.filters.expectations import (
    Expectation,
    Query,
    expectations,
    leading_query,
    within_document,
    without_unmet,
)
from mnc.mongo.filters.pipeline import adapted_stages
from mnc.mongo.filters.sample import WIDE_SAMPLE, Sample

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
    proofs: frozenset[str] = frozenset()
    """The operations of which one published event shows that the filter works."""
    cause: str = ""
    """Why the filter can't pass anything; empty if it fits the collection."""
    is_mistake: bool = False
    """Whether there is a cause, and it can't be a field that is too rare to be found."""

    def reason(self, collections: str) -> Reason:
        """Return the text for some collections, with a remedy."""
        what = self.what.format(collections)
        if not self.cause:
            return Reason(what, _IF_NO_MATCH)
        return Reason(
            f"{what}, because {self.cause}", _IF_MISFIT if self.is_mistake else _IF_NO_MATCH
        )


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
    sample = Sample.wide(connection, namespace)
    query = None if has_matched or own.mongo_query == NO_QUERY else parse_query(own.mongo_query)
    if Sample(connection, namespace).has({}):
        return [*_of_query(sample, query), *_of_pipeline(sample, own), *_of_lists(sample, own)]
    if dropped is None:
        return None
    example = [{"$documents": {"$literal": [RawBSONDocument(dropped)]}}]
    return [*_of_query(Sample(connection, namespace, example), query)] or None


def _explained(
    miss: Miss,
    sample: Sample,
    query: Query,
    in_document: Callable[[Expectation], Expectation | None] = lambda it: it,
) -> Iterator[Miss]:
    """Yield the miss with any cause; nothing if the query's fields are too rare for the sample."""
    expected = {it: own for it in expectations(query) if (own := in_document(it))}
    found = {it: sample.matched(it.probes()) for it in islice(expected, _MAX_EXPECTATIONS)}
    unmet = {it: why for it in found if (why := it.why_unmet(found[it]))}
    rest, causes = without_unmet(query, unmet)
    # In `{"status": "failed", "error.code": 5}`, `error` may be absent only because no job failed.
    if not causes or not sample.has(rest):
        yield miss
        return
    elsewhere = _search(sample, [expected[it].probes()["met"] for it in unmet])
    left = {it: is_met for it, is_met in zip(unmet, elsewhere, strict=True) if not is_met}
    sure = [it for it in left if left[it] is not None or "present" in found[it]]
    for known in (sure, left):
        if causes := without_unmet(query, {it: unmet[it] for it in known})[1]:
            yield miss._replace(cause=", and ".join(causes), is_mistake=known is sure)
            return


def _search(sample: Sample, queries: Sequence[Query]) -> Sequence[bool | None]:
    """Return whether each query has a match outside the sample; None if there was no time."""
    connection, namespace = sample.connection, sample.namespace
    if connection.estimated_count(namespace) <= WIDE_SAMPLE:
        return [False] * len(queries)
    found: list[bool | None] = [None] * len(queries)
    # MongoDB may also forbid a search without an index.
    with suppress(OperationFailure, NetworkTimeout), pymongo.timeout(_SEARCH_S):
        for index, query in enumerate(queries):
            found[index] = Sample(connection, namespace).has(query)
    return found


def _of_query(sample: Sample, query: Query | None) -> Iterator[Miss]:
    if query is not None and not sample.has(query):
        miss = Miss("MONGO_QUERY matches no sampled document of {}", frozenset({"read"}))
        yield from _explained(miss, sample, query)


def _of_lists(sample: Sample, own: CollectionSettings) -> Iterator[Miss]:
    watched = own.mongo_watch_updates_of if "update" in own.operations else ()
    # Updates of the queried fields pass in any case.
    updates = frozenset(() if own.update_filter.queried else {"update"})
    lists = {
        Miss("MONGO_WATCH_UPDATES_OF drops the updates of {}", updates): watched,
        Miss("MONGO_INCLUDE_FIELDS keeps only the ids of {}"): own.mongo_include_fields,
    }
    for miss, paths in lists.items():
        has_any = {"$or": [{it: {"$exists": True}} for it in paths]}
        if paths and not sample.has(has_any) and not (is_rare := _search(sample, [has_any])[0]):
            cause = "no sampled document has any of the listed fields"
            yield miss._replace(cause=cause, is_mistake=is_rare is not None)


def _of_pipeline(sample: Sample, own: CollectionSettings) -> Iterator[Miss]:
    if own.mongo_pipeline == NO_PIPELINE:
        return
    occasions = {"in a change event": own.operations.intersection(WRITES)}
    if own.takes_snapshots:
        occasions["in a snapshot"] = frozenset({"read"})
    for occasion, operations in occasions.items():
        # `setting_mistakes` reports a pipeline that rejects these operations outright.
        if possible := [it for it in operations if not rejects_all(own, it)]:
            events = _as_events(sample, possible)
            if not events.then(*adapted_stages(own.mongo_pipeline)).has({}):
                what = f"MONGO_PIPELINE filters out every sampled document of {{}} {occasion}"
                miss = Miss(what, operations | {"read", "insert"})
                yield from _explained(miss, events, leading_query(own), within_document)
                return


def _as_events(sample: Sample, operations: Collection[str]) -> Sample:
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
