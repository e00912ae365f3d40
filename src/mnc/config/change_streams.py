"""Which collections can share a change stream, and how many the settings need. Pure."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Self

from mnc.config import NO_PIPELINE, CollectionSettings, Selections, Settings
from mnc.model import EXPANDED_OPERATIONS, BeforeChange, FullDocument, Namespace

MAX_READERS: Final = 4
"""How many change streams with the same options an instance opens when lanes are slow.

MongoDB reads its oplog once for each, and all lanes are slow while the broker is away.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CaptureOptions:
    """What the events of a change stream contain.

    Collections can share a change stream only if their options are equal.
    """

    database: str | None = None
    """The database to watch, or ALL_DATABASES; None is the one that MONGO_URI names."""
    full_document: FullDocument = "updateLookup"
    """Where the document of an update comes from. Earlier connectors had the same default."""
    before_change: BeforeChange = "off"
    """Whether events contain the document as it was before the change."""
    expanded_events: bool = False
    """Whether to report EXPANDED_OPERATIONS, too; this adds fields to every event."""
    pipeline: str = NO_PIPELINE
    """The user's pipeline as text, because options must be hashable."""

    @classmethod
    def of(cls, collection: str, settings: CollectionSettings, selections: Selections) -> Self:
        """Return the options for the collection with the key `collection`."""
        database = selections.streaming_database(collection)
        return cls(
            database=None if database == selections.home else database,
            full_document=settings.mongo_full_document,
            before_change=settings.mongo_full_document_before_change,
            expanded_events=not EXPANDED_OPERATIONS.isdisjoint(settings.operations),
            pipeline=settings.mongo_pipeline,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeStreamNeeds:
    """How many change streams all instances together have open."""

    at_rest: Mapping[CaptureOptions, int]
    """The number of each kind while no collection is slow or catches up."""
    at_most: int

    @property
    def total(self) -> int:
        """The number at rest."""
        return sum(self.at_rest.values())


def change_stream_needs(settings: Settings, watched: Sequence[str]) -> ChangeStreamNeeds:
    """Count for the collections with the keys `watched`, and for those that globs may find later.

    Each instance reads all collections of one kind from one change stream, and a slow collection
    from another. Each database with globs has one more, to discover new collections, and so do all
    those that globs for databases match together.
    """
    selections = settings.selections

    def kind(key: str) -> CaptureOptions:
        return CaptureOptions.of(key, settings.for_collection(key), selections)

    collections = Counter(map(kind, watched))
    # Count a pattern as one collection: the first that it will match.
    globs = [
        Namespace.within(database, glob).key(home=selections.home)
        for database, selection in selections.databases.items()
        for glob in selection.globs
    ]
    of_sections = (entry for section in settings.collections for entry in section.match)
    for pattern in (*globs, *filter(selections.wants, of_sections)):
        collections.setdefault(kind(pattern), 1)
    instances = 1 if settings.raft_assignment == "leader" else settings.raft_cluster_size
    at_rest = Counter({each: min(count, instances) for each, count in collections.items()})
    slow = sum(min(count, MAX_READERS * instances) for count in collections.values())
    searched = [name for name, each in selections.databases.items() if each.globs]
    at_rest.update(CaptureOptions(database=name, full_document="off") for name in searched)
    return ChangeStreamNeeds(at_rest=at_rest, at_most=slow + len(searched))
