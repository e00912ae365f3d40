"""A collection's documents, in memory: what was written to a fake source."""

import json
from collections import defaultdict

import trio
from tests.fakes.faults import Script

from mnc.config import NO_PIPELINE, NO_QUERY
from mnc.encode.defects import with_defects
from mnc.encode.snapshot import Document, as_change_event
from mnc.mongo.read.documents import Chunk, Found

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

    def search(self, namespace, where):
        """Start a search. Supports only `_id` with a number or `$in`, and `$or` of those."""
        return _Search(self, namespace.collection, sorted(_numbers_in(json.loads(where))))

    async def estimate(self, namespace, *, was_collection=False):
        await trio.sleep(0.001)
        return len(self._source.documents[namespace.collection])


class _Search:
    """A search that returns all its matches after `search_s`."""

    def __init__(self, documents, collection, numbers):
        self._documents = documents
        self._collection = collection
        self._numbers = numbers

    async def next(self, after, *, since, limit, until=""):
        assert limit >= len(self._numbers)
        assert since <= self._documents._source.now
        await trio.sleep(self._documents.search_s)
        present = self._documents._source.documents[self._collection]
        keys = [_key(number) for number in self._numbers if number in present]
        return Found(keys=keys, after=_key(self._numbers[-1]), is_last=True)


def _numbers_in(query):
    if "$or" in query:
        return set().union(*map(_numbers_in, query["$or"]))
    return {*query["_id"]["$in"]} if isinstance(query["_id"], dict) else {query["_id"]}


def _key(number):
    return f"{number:08}"
