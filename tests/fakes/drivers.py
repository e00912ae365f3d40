"""The drivers with which `build_service` builds the real service on fakes."""

from dataclasses import replace
from types import SimpleNamespace

from tests.fakes.discovery import FakeDiscoverySource
from tests.fakes.documents import FakeDocuments

from mnc.nats.buckets.kv_bucket import Boundaries
from mnc.service.drivers import mongo_drivers, nats_drivers


def fake_mongo_drivers(settings, connection, source):
    """Return the real checkpoint store on a `FakeMongoConnection`, and readers of `source`."""
    return replace(
        mongo_drivers(settings, connection),
        changes=lambda _: source,
        discovery=lambda selection: FakeDiscoverySource(source, selection.wants),
        documents=FakeDocuments(source),
        oplog_size=_OplogSizeReader(source),
    )


class _OplogSizeReader:
    def __init__(self, source):
        self._source = source

    async def read(self, **_):
        return self._source.oplog_size


def fake_nats_drivers(settings, session):
    """Return the real drivers on a `FakeSession`, except for key-value buckets."""
    return replace(nats_drivers(settings, session), bucket=lambda _: _CompleteBucket())


class _CompleteBucket:
    """A `KvBucket` that needs no maintenance. Only a real nats-server fills a bucket."""

    is_checked = True
    retention = SimpleNamespace(warnings=())

    async def ensure(self, generation, **_):
        return False

    async def apply_retention(self):
        pass

    async def last_boundary(self):
        return 0

    last_copied = last_boundary

    async def boundaries(self):
        return Boundaries(is_complete=True)
