"""Compare one collection with its settings, again and again, at a small cost.

Each probe takes a census of the newest documents. The wider look for misses, which `mnc check` also
takes, is only repeated while a filter is unproven, and only if the census shows a named field with
a type that it never had. So that look happens a few times at most.
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import NamedTuple

from pymongo.errors import OperationFailure

from mnc.config import CollectionSettings
from mnc.errors import Reason
from mnc.model import Namespace, QueryEvidence
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.failures import DENIED
from mnc.mongo.filters.census import CENSUS_DOCUMENTS, Census, take_census
from mnc.mongo.filters.drift import Drift, named_fields
from mnc.mongo.filters.images import misled_settings, missing_images, wants_images
from mnc.mongo.filters.misses import Miss, can_miss, find_misses
from mnc.mongo.filters.probes import without_images


class Probed(NamedTuple):
    """The result of a probe."""

    mistakes: Sequence[Reason] = ()
    hints: Sequence[Reason] = ()
    """What may be intended, and so must raise no alert."""
    has_news: bool = False
    """Whether the documents have shown something that earlier probes didn't see."""


def needs_probes(own: CollectionSettings) -> bool:
    """Return whether these settings assume anything about a collection."""
    return bool(named_fields(own)) or wants_images(own)


class CollectionProbe:
    """Remembers what the probes of one collection have found."""

    def __init__(
        self, connection: MongoConnection, namespace: Namespace, own: CollectionSettings
    ) -> None:
        self._connection = connection
        self._namespace = namespace
        self._own = own
        self._fields = named_fields(own)
        self._drift = Drift(self._fields)
        self._seen = set[object]()
        self._misses: Sequence[Miss] | None = None if can_miss(own) else ()
        """None while it is too early to tell."""
        self._published = set[str]()
        self._asks_for_images = wants_images(own)

    def run(self, evidence: QueryEvidence, published: Collection[str], now: float) -> Probed:
        """Probe the collection. Blocking. Raises PyMongoError.

        `published` has the operations of the events since the last call.
        """
        self._published.update(published)
        mistakes, hints, has_news = list[Reason](), list[Reason](), False
        if self._lacks_images():
            if misled := misled_settings(self._own):
                mistakes.append(missing_images((), misled))
            else:
                hints.append(missing_images([str(self._namespace)]))
        if paths := [it.path for it in self._fields]:
            census = partial(take_census, self._connection, self._namespace, paths)
            newest = census(of_newest=True)
            has_news = self._update_misses(newest, evidence)
            mistakes += self._drift.judge(newest, partial(census, of_newest=False), published, now)
        for miss in self._misses or ():
            if miss.is_mistake:
                mistakes.append(miss.reason("the collection"))
            elif miss.cause:
                hints.append(miss.reason(str(self._namespace)))
        return Probed(mistakes, hints, has_news)

    def _lacks_images(self) -> bool:
        try:
            return self._asks_for_images and bool(
                without_images(self._connection, [self._namespace])
            )
        except OperationFailure as error:
            if error.code not in DENIED:
                raise
            self._asks_for_images = False  # the privilege is optional, and MongoDB logs each denial
            return False

    def _update_misses(self, newest: Census, evidence: QueryEvidence) -> bool:
        """Look for misses again if there is a reason to; return whether there is."""
        present = [it.path for it in self._fields if it.path in newest.types]
        seen = {
            *present,
            *((path, name) for path in present for name in newest.types[path]),
            (newest.documents > 0, newest.documents == CENSUS_DOCUMENTS),
            evidence,
        }
        has_news, misses = not seen <= self._seen, self._misses
        if has_news and (misses is None or misses):
            misses = find_misses(self._connection, self._namespace, self._own, evidence)
        self._seen |= seen
        self._misses = misses and [it for it in misses if it.proofs.isdisjoint(self._published)]
        return has_news
