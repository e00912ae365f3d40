"""One cause in a hundred collections is one problem in `mnc status` and the web UI.

Each kind that can belong to a collection is produced here by the code that writes its text.
"""

from functools import partial
from types import SimpleNamespace

import pytest
import trio
from tests.fakes.values import ns
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import World
from tests.stage.service.health.running import running
from tests.stage.single_instance import watching
from trio_util import AsyncValue

from mnc import errors
from mnc.errors import MncError, ShardKeyExposedError
from mnc.lifecycle import Capturing, Lifecycle, Stopped
from mnc.model import ClusterTime
from mnc.mongo.filters.misses import Miss
from mnc.mongo.filters.record import Report
from mnc.position.foreign import check_database
from mnc.problems import Kind, Problem, kind_of
from mnc.service.health.collection_statuses import attach
from mnc.service.health.dead_letter_watch import DeadLetterWatch
from mnc.service.health.loss_watch import LossWatch
from mnc.telemetry.troubles import grouped

_NAMES = [f"tenant_{number}" for number in range(100)]
_SETTINGS = watching("tenant_*")


def _of_lanes(change):
    async def problems():
        lanes = [Lifecycle(ns(name)) for name in _NAMES]
        for lane in lanes:
            change(lane)
        return [problem for lane in lanes for problem in (lane.problem(), *lane.warnings())]

    return problems


def _stopped_by(error):
    return _of_lanes(lambda lane: lane.enter(Stopped(error=error)))


def _find_missing(lane):
    lane.enter(Capturing())
    lane.listed(is_missing=True)


def _find_another_database(lane):
    marker = SimpleNamespace(database="other", belongs_to=lambda _: False)
    with pytest.raises(MncError) as raised:
        check_database(marker, lane.namespace)
    lane.enter(Stopped(error=raised.value))


async def _losses(kind):
    store = World().store.losses
    for number, name in enumerate(_NAMES):
        await store.record(kind, ns(name), since_s=number, until_s=1000 + number)
    watch = LossWatch(_SETTINGS, AsyncValue(_SETTINGS.selections), store, None, {}, ())
    with trio.move_on_after(1):
        await watch.run()
    return watch.problems()


async def _dead_letters():
    watch = DeadLetterWatch(_SETTINGS, None, AsyncValue(_SETTINGS.selections))
    watch._by_stream = {"cs": [*map(ns, _NAMES)]}
    return watch.problems()


async def _behind(*, window_s, is_overrun=False):
    """Let the change stream lag, or pause the collections while the oplog moves on."""
    world = World()
    world.source.oldest = ClusterTime(world.source.now.seconds - window_s, 0)
    async with running(world, *_NAMES) as instance:
        for name in _NAMES:
            await world.checkpoints.requests().pause(ns(name))
        await trio.sleep(10)
        world.source.tick(seconds=30 * window_s)
        if is_overrun:
            world.source.forget()
        await trio.sleep(70)
        return [*instance.service.probes.problems]


async def _lagging():
    world = World()
    async with running(world, *_NAMES) as instance:
        world.source.delay_s = lambda _: 100
        await trio.sleep(2)
        world.source.tick(seconds=600)
        await trio.sleep(20)
        return [*instance.service.probes.problems]


def _lack_images(kind, lane):
    lane.lacks_images(Problem(kind, collection=lane.namespace))


_ERRORS = [
    ShardKeyExposedError(["email"]),
    errors.SourceUnavailableError("no primary"),
    errors.SourceRefusedError("not authorized"),
    errors.PositionLostError("the oplog is too short"),
    errors.NatsUnavailableError("no answer"),
    errors.StreamFullError("maximum bytes exceeded"),
    errors.PayloadTooLargeError("over max_payload"),
    errors.NotOwnerError("another epoch"),
]
_STALL = errors.SourceUnavailableError("no progress")
_MISS = Miss("MONGO_QUERY", "nothing of {}", "they lack the field", ("stauts",))
_MISFITS = [
    _MISS.report(_SETTINGS).reason(),
    Report("MONGO_EXCLUDE_FIELDS", ("ssn",), "ssn has vanished", "newest", "").reason(),
]
_LOSSES = [
    Kind.CHANGES_SKIPPED,
    Kind.STREAM_LOST,
    Kind.CHANGES_UNCERTAIN,
    Kind.EVENTS_REPEATED,
    Kind.IMAGE_MISSING,
]

_CASES = [
    (Kind.STARTING, _of_lanes(lambda _: None)),
    (Kind.STOPPING, _stopped_by(None)),
    *((kind_of(error), _stopped_by(error)) for error in _ERRORS),
    (Kind.NATS_REJECTS, _of_lanes(_find_another_database)),
    (Kind.CAPTURE_STALLED, _of_lanes(lambda lane: lane.capture_stalled(_STALL))),
    (
        Kind.SNAPSHOT_BLOCKED,
        _of_lanes(lambda lane: (lane.current(), lane.snapshot_stalled(_STALL))),
    ),
    (Kind.CHECKPOINT_FAILING, _of_lanes(lambda lane: lane.checkpoint_failed(_STALL))),
    *(
        (kind, _of_lanes(partial(_lack_images, kind)))
        for kind in (Kind.IMAGES_DISABLED, Kind.IMAGES_UNAVAILABLE)
    ),
    (Kind.COLLECTION_MISSING, _of_lanes(_find_missing)),
    *(
        (Kind.FILTER_INEFFECTIVE, _of_lanes(lambda lane, why=why: lane.probed([why])))
        for why in _MISFITS
    ),
    *((kind, partial(_losses, kind)) for kind in _LOSSES),
    (Kind.DEAD_LETTERS, _dead_letters),
    (Kind.LAG_HIGH, _lagging),
    (Kind.OPLOG_ENDING, partial(_behind, window_s=3600)),
    (Kind.OPLOG_OVERRUN, partial(_behind, window_s=3600, is_overrun=True)),
]

_WITHOUT_COLLECTION = {
    *(kind for kind in Kind if kind.code.startswith(("consumer", "instance", "settings"))),
    *(Kind.MARKERS_PILING_UP, Kind.STREAM_FILLING, Kind.STREAM_UNAVAILABLE, Kind.RETENTION_DIFFERS),
    *(Kind.NATS_UNREACHABLE, Kind.REPLICA_OFFLINE, Kind.SINGLE_REPLICA, Kind.BUCKET_OUT_OF_SYNC),
    *(Kind.DISCOVERY_SKIPPED, Kind.DISCOVERY_FAILING, Kind.SELECTION_INVALID),
    *(Kind.MONGO_DELAYED, Kind.NO_QUORUM, Kind.CHECKPOINTS_SHARED),
}
"""These kinds are reported for a consumer, a stream, a database or an instance."""


def test_each_kind_has_a_case_unless_it_never_belongs_to_a_collection():
    assert {kind for kind, _ in _CASES} == {*Kind} - _WITHOUT_COLLECTION


@pytest.mark.parametrize(("kind", "produce"), _CASES, ids=[kind.code for kind, _ in _CASES])
@virtual_time
async def test_one_cause_in_a_hundred_collections_is_one_problem(kind, produce):
    statuses = [{"collection": str(ns(name)), "state": "capturing"} for name in _NAMES]
    problems = [problem for problem in await produce() if problem and problem.kind is kind]
    assert await attach(problems, statuses) == []
    assert [len(group.collections) for group in grouped((), statuses)] == [100]
