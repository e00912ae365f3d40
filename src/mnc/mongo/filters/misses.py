"""Find the filters that pass nothing of one collection, and why. Blocking, so use it in a thread.

A filter that passes nothing is a *miss*. That is normal for a query such as one for failed jobs.
It is a mistake if it has a *cause*: the filter doesn't fit the collection's fields or their types.
A field that no sampled document has may be misspelt or only rare. A sample can't tell which, so
both are reported.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Final, NamedTuple

from bson.raw_bson import RawBSONDocument

from mnc.config import NO_PIPELINE, NO_QUERY, CollectionSettings, parse_query
from mnc.config.filter_mistakes import rejects_all
from mnc.config.pipeline_changes import is_assigned
from mnc.errors import Reason
from mnc.model import DOCUMENT_OPERATIONS, WRITES, Namespace, QueryEvidence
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
from mnc.mongo.filters.record import ALLOW_LIST, UNNAMED, Report, fingerprint
from mnc.mongo.filters.sample import Sample
from mnc.support.formatting import format_names

_MAX_EXPECTATIONS: Final = 20
"""A query may have thousands of conditions. The further ones are assumed to fit."""

_IF_NO_MATCH: Final = (
    "unless matches are rare, check the filter's field paths, values and types with `mnc preview`"
)


class Miss(NamedTuple):
    """A filter that passes nothing of a collection. Its texts name fields, but no values."""

    setting: str
    what: str
    """A sentence with `{}` in place of the collections."""
    cause: str = ""
    """Why the filter can't pass anything; empty if it fits the collection."""
    paths: tuple[str, ...] = ()
    """The fields of documents that the cause is about."""

    def message(self, collections: str) -> str:
        """Return the text for some collections."""
        what = self.what.format(collections)
        return f"{what}, because {self.cause}" if self.cause else what

    def report(self, own: CollectionSettings) -> Report:
        """Return the report of a miss that has a cause."""
        message = self.message(UNNAMED)
        return Report(self.setting, self.paths, message, "sample", fingerprint(own, self.setting))

    def hint(self, keys: Sequence[str]) -> Reason:
        """Return the text of a miss without a cause, for the collections with these keys."""
        return Reason(self.message(format_names(keys)), _IF_NO_MATCH)


def examined_filters(own: CollectionSettings) -> Collection[str]:
    """Return the names of the settings that `find_misses` examines."""
    is_set = {
        "MONGO_WATCH_UPDATES_OF": bool(own.mongo_watch_updates_of),
        ALLOW_LIST: bool(own.mongo_include_fields),
    }
    return [*own.document_filters, *(name for name in is_set if is_set[name])]


def proven_filters(
    own: CollectionSettings, evidence: QueryEvidence, published: Collection[str]
) -> frozenset[str]:
    """Return the filters that have passed an event, given the operations that were published."""
    has_passed = {
        # A document that stops matching is published as a delete.
        "MONGO_QUERY": evidence.has_matched or "read" in published,
        "MONGO_PIPELINE": not DOCUMENT_OPERATIONS.isdisjoint(published),
        # Updates of the queried fields pass in any case.
        "MONGO_WATCH_UPDATES_OF": "update" in published and not own.update_filter.queried,
    }
    return frozenset(it for it in examined_filters(own) if has_passed.get(it))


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
) -> Miss:
    expected = {it: own for it in expectations(query) if (own := in_document(it))}
    found = {it: sample.matched(it.probes()) for it in islice(expected, _MAX_EXPECTATIONS)}
    unmet = {it: why for it in found if (why := it.why_unmet(found[it]))}
    rest, causes = without_unmet(query, unmet)
    # In `{"status": "failed", "error.code": 5}`, `error` may be absent only because no job failed.
    if not causes or not sample.has(rest):
        return miss
    paths = sorted({expected[it].path for it in unmet if unmet[it] in causes})
    return miss._replace(cause=", and ".join(causes), paths=tuple(paths))


def _of_query(sample: Sample, query: Query | None) -> Iterator[Miss]:
    if query is not None and not sample.has(query):
        miss = Miss("MONGO_QUERY", "MONGO_QUERY matches no sampled document of {}")
        yield _explained(miss, sample, query)


def _of_lists(sample: Sample, own: CollectionSettings) -> Iterator[Miss]:
    watched = own.mongo_watch_updates_of if "update" in own.operations else ()
    for setting, effect, paths in (
        ("MONGO_WATCH_UPDATES_OF", "drops the updates of {}", watched),
        (ALLOW_LIST, "keeps only the ids of {}", own.mongo_include_fields),
    ):
        if any(is_assigned(own.mongo_pipeline, path) for path in paths):
            continue
        if paths and not sample.has({"$or": [{it: {"$exists": True}} for it in paths]}):
            cause = "no sampled document has any of the listed fields"
            yield Miss(setting, f"{setting} {effect}", cause, tuple(paths))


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
                miss = Miss("MONGO_PIPELINE", what)
                yield _explained(miss, events, leading_query(own), within_document)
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
