"""A collection's documents, in memory: what was written to a fake source."""

import json
from collections import defaultdict

import trio
from tests.fakes.faults import Script

from mnc.config import NO_PIPELINE, NO_QUERY
from mnc.encode.defects import with_defects
from mnc.encode.snapshot import Document, as_change_event
from mnc.mongo.documents.chunks import Chunk, Found

_DOCUMENT_BYTES = 300


class FakeDocuments:
    """Documents with numbers as their ids."""

    def __init__(self, source):
        self.read_faults = Script()
        self.limits = []
        """The requested limit of each chunk."""
        self.before_read = lambda: None
        """Called before each chunk is read, so that a test can write concurrently."""
        self.delays_s = defaultdict(lambda: 0.01)
        """How long reading a chunk takes, by collection."""
        self.per_document_s = 0.0
        """The additional read time per document."""
        self.search_s = 0.01
        """How long a search takes."""
        self.window = 10**9
        """How many documents a search examines at a time."""
        self.left_out = set()
        """The ids that every pipeline or query filters out."""
        self.twins = set()
        """The ids that a second document on another shard also has."""
        self.defects = set()
        """The defects to report for every document, such as "not_utf8"."""
        self._source = source

    async def read(
        self, namespace, *, after, since, limit, pipeline, query=NO_QUERY, keys=None, until=""
    ):
        """Return the documents that follow `after`; a pipeline or query omits `left_out`."""
        assert since <= self._source.now
        self.limits.append(limit)
        fault = self.read_faults()
        self.before_read()
        found = sorted(self._source.documents[namespace.collection].items())
        work_s = self.per_document_s * min(limit, len(found))
        await trio.sleep(self.delays_s[namespace.collection] + work_s)
        if fault is not None:
            raise fault
        following = [it for it in found if after < _key(it[0]) <= (until or "~")]
        if keys is not None:
            documents = self._source.documents[namespace.collection]
            following = [(int(key), documents.get(int(key))) for key in keys]
        leaves_out = self.left_out if (pipeline, query) != (NO_PIPELINE, NO_QUERY) else set()
        return Chunk(
            documents=[
                Document(
                    change=None
                    if number in leaves_out or fields is None
                    else with_defects(as_change_event(namespace, fields), self.defects),
                    key=_key(number),
                )
                for number, fields in following[:limit]
                for _ in range(1 + (number in self.twins))
            ],
            size_bytes=_DOCUMENT_BYTES * min(limit, len(following)),
        )

    async def last_key(self, namespace, *, since):
        await trio.sleep(0.001)
        return _key(max(self._source.documents[namespace.collection], default=0))

    def search(self, namespace, where, *, query=NO_QUERY):
        """Start a search. Supports only `_id` with a number or `$in`, and `$or` of those."""
        numbers = _numbers_in(json.loads(where)) if where else None

        def matches(number):
            is_left_out = query != NO_QUERY and number in self.left_out
            return not is_left_out and (numbers is None or number in numbers)

        return _Search(self, namespace.collection, matches)

    async def estimate(self, namespace, *, was_collection=False):
        await trio.sleep(0.001)
        return len(self._source.documents[namespace.collection])


class _Search:
    """A search that returns the matches of a window after `search_s`."""

    def __init__(self, documents, collection, matches):
        self._documents = documents
        self._collection = collection
        self._matches = matches

    async def next(self, after, *, since, limit, until=""):
        assert since <= self._documents._source.now
        present = sorted(self._documents._source.documents[self._collection])
        following = [it for it in present if after < _key(it) <= (until or "~")]
        window = following[: self._documents.window]
        keys = [_key(it) for it in window if self._matches(it)]
        await trio.sleep(self._documents.search_s)
        if len(keys) >= limit:
            return Found(keys=keys[:limit], after=keys[limit - 1], is_last=False)
        end = _key(window[-1]) if window else after
        return Found(keys=keys, after=end, is_last=window == following)


def _numbers_in(query):
    if "$or" in query:
        return set().union(*map(_numbers_in, query["$or"]))
    return {*query["_id"]["$in"]} if isinstance(query["_id"], dict) else {query["_id"]}


def _key(number):
    return f"{number:08}"
