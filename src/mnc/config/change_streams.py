"""Decide which collections can share a change stream, and count the streams needed. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Self

from mnc.config import NO_PIPELINE, NO_QUERY, CollectionSettings, Selections, Settings
from mnc.config.image_use import uses_post_images, uses_pre_images
from mnc.config.update_filter import UpdateFilter
from mnc.model import EXPANDED_OPERATIONS, BeforeChange, FullDocument, Namespace

MAX_READERS: Final = 4
"""The maximum number of change streams with the same options that one instance opens.

A slow lane gets a change stream of its own. Without a limit, a NATS outage would make every lane
slow and open a change stream for each, and every change stream scans the oplog.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CaptureOptions:
    """The options that a change stream is opened with.

    Collections can share a change stream only if their options are equal.
    """

    database: str | None = None
    """The database to watch, or ALL_DATABASES. None means the default database."""
    full_document: FullDocument = "updateLookup"
    """MongoDB's `fullDocument` option."""
    before_change: BeforeChange = "off"
    """MongoDB's `fullDocumentBeforeChange` option, which adds pre-images."""
    expanded_events: bool = False
    """Whether to report EXPANDED_OPERATIONS, too; this adds fields to every event."""
    pipeline: str = NO_PIPELINE
    """The user's pipeline as text, because options must be hashable."""
    passes_endings: bool = False
    """Whether drops and renames bypass the pipeline, because a key-value bucket needs them."""
    query: str = NO_QUERY
    """The query that selects documents, as text."""
    updates: UpdateFilter = UpdateFilter()  # noqa: RUF009 - frozen
    """Which updates MongoDB sends."""
    tenant_paths: tuple[str, ...] = ()
    """The fields of `{tenant:PATH}` in NATS_SUBJECT."""

    @classmethod
    def of(cls, namespace: Namespace, settings: CollectionSettings, selections: Selections) -> Self:
        """Return the options for a collection. They require no image that it never publishes."""
        full_document = settings.mongo_full_document
        if full_document == "required" and not uses_post_images(settings):
            full_document = "whenAvailable"
        before_change = settings.mongo_full_document_before_change
        if before_change == "required" and not uses_pre_images(settings):
            before_change = "whenAvailable"
        database = selections.streaming_database(namespace)
        return cls(
            database=None if database == selections.home else database,
            full_document=full_document,
            before_change=before_change,
            expanded_events=not EXPANDED_OPERATIONS.isdisjoint(settings.operations),
            pipeline=settings.mongo_pipeline,
            passes_endings=bool(settings.nats_kv_bucket) and settings.mongo_pipeline != NO_PIPELINE,
            query=settings.mongo_query,
            updates=settings.update_filter,
            tenant_paths=settings.update_filter.tenants,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeStreamNeeds:
    """How many change streams all instances open in total."""

    at_rest: Mapping[CaptureOptions, int]
    """The count for each set of options, while no collection is slow or catching up."""
    at_most: int
    """The total count in the worst case, when many collections are slow."""

    @property
    def total(self) -> int:
        """The total count while no collection is slow or catching up."""
        return sum(self.at_rest.values())


def change_stream_needs(settings: Settings, watched: Sequence[Namespace]) -> ChangeStreamNeeds:
    """Count the change streams for the collections `watched`, and any that globs may match.

    An instance opens one change stream per set of options among the collections that it owns, and
    more for slow collections, up to MAX_READERS. To discover new collections, `mnc` also opens one
    change stream per database with collection globs, and one for the whole deployment if any
    database name is a glob.
    """
    selections = settings.selections

    def options_of(namespace: Namespace) -> CaptureOptions:
        return CaptureOptions.of(namespace, settings.for_collection(namespace), selections)

    collections = Counter(map(options_of, watched))
    # If no known collection has a pattern's options, assume that one collection will match it.
    globs = [
        Namespace.within(database, glob)
        for database, selection in selections.databases.items()
        for glob in selection.globs
    ]
    section_patterns = (
        settings.namespace_of(entry) for section in settings.collections for entry in section.match
    )
    for pattern in (*globs, *filter(selections.wants, section_patterns)):
        collections.setdefault(options_of(pattern), 1)
    instances = 1 if settings.raft_assignment == "leader" else settings.raft_cluster_size
    at_rest = Counter({each: min(count, instances) for each, count in collections.items()})
    worst_case = sum(min(count, MAX_READERS * instances) for count in collections.values())
    discovered = [name for name, each in selections.databases.items() if each.globs]
    at_rest.update(CaptureOptions(database=name, full_document="off") for name in discovered)
    return ChangeStreamNeeds(at_rest=at_rest, at_most=worst_case + len(discovered))
