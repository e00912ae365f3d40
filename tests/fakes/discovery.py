"""Discovery over the fake oplog."""

import random
from functools import partial

from tests.fakes.nats import FakeNats
from tests.fakes.values import DATABASE

from mnc.config import CollectionSettings
from mnc.encode.subject import StreamSubjects
from mnc.model import Namespace
from mnc.mongo.changes.change_stream import StartAt
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.retired_markers import RetiredMarkers
from mnc.service.arrivals import Arrivals
from mnc.service.discovery import DatabaseDiscovery
from mnc.service.retirement import Retirer
from mnc.telemetry.lane import DiscoveryTelemetry
from mnc.telemetry.metrics import Metrics


def discover(selection, known, *, oplog, store, nats=None, **parts):
    """Build the discovery of a database; `parts` override its default dependencies."""
    api = StreamApi((nats or FakeNats()).running_session(), stream="cs")
    markers = RetiredMarkers(api, StreamSubjects("cs"))
    source = FakeDiscoverySource(oplog, selection.wants)
    settings_of = parts.get("settings_of", lambda _: CollectionSettings())
    usual = {
        "arrivals": Arrivals(
            source=source,
            store=store,
            requests=None,  # `SingleInstance` runs the tests that need requests
            settings_of=settings_of,
        ),
        "retirer": Retirer(
            key_of=lambda it: it.key(home=DATABASE),
            store=store,
            markers_of=lambda _: markers,
            empty_bucket=_has_no_bucket,
        ),
        "rng": random.Random(0),
        "settings_of": settings_of,
        "observer": DiscoveryTelemetry(selection.database, Metrics()),
        "markers": _no_markers,
        "other_markers": _no_markers,
        "uncertain_starts": _FirstStart(),
    }
    return DatabaseDiscovery(
        initial=known,
        selection=selection,
        source=source,
        store=store,
        **usual | parts,
    )


class FakeDiscoverySource:
    """The collections of a fake source that match the predicate `wants`."""

    def __init__(self, oplog, wants):
        self._oplog = oplog
        self._wants = wants
        self._namespace = partial(Namespace, oplog.database)

    async def current_token(self):
        return await self._oplog.current_token()

    async def check_start(self, since):
        await self._oplog.check_start(since)

    async def existing(self, *, among=None):
        # Simulates the latency and the faults of a request to the server.
        await self._oplog.current_token()
        wants = self._wants if among is None else among.__contains__
        return list(filter(wants, map(self._namespace, self._oplog.collections())))

    async def checkpoint_collections(self, among):
        return {it for it in among if it.collection in self._oplog.with_checkpoints}

    async def open(self, known, *, since):
        stream = await self._oplog.open((), start=StartAt(since))
        stream.passes = lambda name: stream.shows_end(name) and self._namespace(name) not in known
        stream.shows_end = lambda name: self._wants(self._namespace(name))
        return stream


class _FirstStart:
    """The `UncertainStarts` of a connector that has never run."""

    async def check_checkpoints(self):
        pass

    async def lost_search(self, *_):
        return None


async def _has_no_bucket(*_):
    return True


async def _no_markers():
    return ()
