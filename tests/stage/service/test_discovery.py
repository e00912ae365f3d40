"""Discovery, the search for collections that match a glob, misses no collection and no event."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest
import trio
from tests.fakes.checkpoint_collection import FakeCheckpointCollection, Unacknowledged
from tests.fakes.discovery import discover
from tests.fakes.faults import Script
from tests.fakes.lane_settings import settings_for
from tests.fakes.source import FakeChangeStream, FakeSource
from tests.fakes.values import DATABASE, why_unready
from tests.fakes.virtual_time import run_in_virtual_time, virtual_time
from tests.support.soak import seeds
from trio_util import AsyncValue, run_and_cancelling

from mnc.config import Selection, Selections
from mnc.errors import (
    CheckpointUnavailableError,
    Reason,
    SourceRefusedError,
    SourceUnavailableError,
)
from mnc.model import DISCOVERY_NAME, ClusterTime, LostHistory, Namespace, ResumeToken
from mnc.position.model import LaneProgress, Marker, Position
from mnc.service.discovery import Discovery
from mnc.service.reader_stalls import ReaderStallWatch

_AWAY = SourceUnavailableError("away")
_NOT_WRITABLE = CheckpointUnavailableError("away")

_WRITE_FAULTS = (None, _NOT_WRITABLE, Unacknowledged(_NOT_WRITABLE))


class _Observer:
    """Records discovery's reports of lost positions."""

    def __init__(self):
        self.renewals = []
        self.late = {}

    def renewed(self, *, lost, found):
        self.renewals.append((lost, found))

    def found_late(self, collection, *, lost, found):
        self.late[collection.collection] = (lost, found)


@dataclass(kw_only=True)
class _World:
    """A database, its checkpoints, and a discovery that can be restarted."""

    entries: Sequence[str] = ("orders_*", "users", "!orders_old")
    oplog: FakeSource = field(default_factory=FakeSource)
    seed: int = 0
    snapshot_first: bool = False
    lost_history: LostHistory = "stop"
    observer: _Observer = field(default_factory=_Observer)
    marked: Sequence[Position] = ()

    def __post_init__(self):
        self.checkpoints = FakeCheckpointCollection(self.oplog)
        self.restart()

    def restart(self):
        selection = Selection.of(self.entries, database=DATABASE)
        self.heard = frozenset()
        self.discovery = discover(
            selection,
            selection.names,
            oplog=self.oplog,
            store=self.checkpoints.store(),
            rng=random.Random(self.seed),
            settings_of=self.settings_of,
            observer=self.observer,
            markers=self.markers,
        )

    async def markers(self):
        return self.marked

    def settings_of(self, namespace):
        """Return the settings of a collection; those of an outbox take no snapshots."""
        takes_snapshots = self.snapshot_first and "outbox" not in namespace.collection
        return settings_for(snapshot_first=takes_snapshots, lost_history=self.lost_history)

    def write(self, name):
        self.oplog.write(name)

    async def run_for(self, seconds, during=lambda: None):
        """Discover for a while; `during` is called in the middle of it."""

        def hear():
            known = {it.key(home=DATABASE) for it in self.discovery.known}
            assert known >= self.heard
            self.heard = known

        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.discovery.run, hear)
                await trio.sleep(seconds / 2)
                during()

    @property
    def positions(self):
        return {
            each.collection: checkpoint.position.token
            for each, checkpoint in self.checkpoints.saved().items()
        }

    def is_snapshot(self, name):
        namespace = Namespace(database=DATABASE, collection=name)
        return self.checkpoints.saved()[namespace].position.backfill is not None

    @property
    def position(self):
        """The stored position of discovery's own change stream."""
        return self.positions[DISCOVERY_NAME]


@virtual_time
async def test_existing_collections_that_match_a_glob_are_found_at_the_first_start():
    """Each match is watched from that start on. Excluded collections are ignored."""
    world = _World()
    before = [world.oplog.write(name) for name in ("orders_1", "movies", "orders_old", "orders_2")]
    await world.run_for(2)
    assert world.heard == {"users", "orders_1", "orders_2"}
    after = world.oplog.write("orders_1")
    assert all(before[-1] < world.positions[name] < after for name in ("orders_1", "orders_2"))
    assert "users" not in world.positions  # a named collection gets its position from its lane


@virtual_time
async def test_globs_skip_checkpoint_collections_but_not_a_later_collection_of_that_name():
    world = _World(entries=("*",))
    world.oplog.with_checkpoints = {"old", "new"}
    world.write("old")
    await world.run_for(4, lambda: [world.write(name) for name in ("old", "new", "users")])
    assert world.heard == {"users"}
    await world.run_for(4, lambda: world.oplog.drop("old"))
    assert world.heard == {"users"}
    world.oplog.with_checkpoints.remove("old")
    await world.run_for(4, lambda: world.write("old"))
    assert world.heard == {"users", "old"}


@virtual_time
async def test_only_existing_collections_get_an_initial_snapshot():
    """A collection that is created later needs none, because each document has a change event.

    An existing collection whose own settings disable snapshots gets none either.
    """
    world = _World(snapshot_first=True)
    world.oplog.write("orders_1")
    world.oplog.write("orders_outbox")
    await world.run_for(4, lambda: world.write("orders_2"))
    assert world.is_snapshot("orders_1")
    assert not world.is_snapshot("orders_outbox")
    assert not world.is_snapshot("orders_2")


@virtual_time
async def test_only_a_newly_created_collection_is_recorded_as_starting_empty():
    """A checkpoint records whether its collection was empty when mnc began to watch it.

    If so, the stream has an event for every document. A collection that already existed, or was
    renamed to a watched name, has documents that consumers can only get from a snapshot.
    """
    world = _World()
    world.write("orders_existing")
    world.write("movies")

    def during():
        world.write("orders_created")
        world.oplog.rename("movies", "orders_renamed")

    await world.run_for(4, during)
    for name, is_empty in {"created": True, "existing": False, "renamed": False}.items():
        namespace = Namespace(database=DATABASE, collection=f"orders_{name}")
        assert (await world.checkpoints.store().load(namespace)).first.is_empty == is_empty


@virtual_time
async def test_discovery_finds_all_of_many_collections_that_are_created_at_once():
    """Discovery, the change stream that looks for new collections, finds 250 created at once.

    Their events don't fit into one reply from MongoDB.
    """
    world = _World()
    names = [f"orders_{number}" for number in range(250)]

    def during():
        for name in names:
            world.oplog.write(name)

    await world.run_for(20, during)
    assert world.heard == {"users", *names}


@virtual_time
async def test_a_newly_excluded_collection_is_no_longer_watched_after_a_restart():
    """The collection's leftover checkpoint doesn't override the exclusion."""
    world = _World(entries=["*"])
    world.oplog.write("orders_old")
    world.oplog.write("orders_1")
    await world.run_for(2)
    assert world.heard == {"orders_old", "orders_1"}
    world.entries = ("*", "!orders_old")
    world.restart()
    await world.run_for(2)
    assert world.heard == {"orders_1"}


@virtual_time
async def test_discovery_saves_its_position_periodically_while_it_finds_nothing():
    """Discovery, the change stream that looks for new collections, saves its position while idle.

    Otherwise the saved position would leave the oplog. The periodic saves are ten seconds apart, so
    a minute has at most six.
    """
    world = _World()
    await world.run_for(1)
    begun, writes = world.position, len(world.checkpoints.history())
    for _ in range(60):
        await world.run_for(1, lambda: world.oplog.tick(seconds=1))
    assert world.position == begun  # each run is shorter than the interval between saves
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.run_for, 60, lambda: world.oplog.tick(seconds=30))
        await trio.sleep(59)
        assert world.position > begun  # before the save at shutdown
    assert len(world.checkpoints.history()) - writes <= 6


@virtual_time
async def test_discovery_saves_its_position_at_shutdown():
    """Discovery, the change stream that looks for new collections, saves its position at shutdown.

    It does so if its last save is at least five seconds old. If a user then adds a glob and
    restarts mnc, the collections that now match start at the saved position. With an older
    position, they would publish changes from before the shutdown.
    """
    world = _World()
    change = world.oplog.write("movies")
    await world.run_for(9, lambda: world.oplog.tick(seconds=2))
    assert world.position.cluster_time.seconds == change.cluster_time.seconds + 2


@pytest.mark.parametrize("has_neighbour", [False, True])
@virtual_time
async def test_discovery_resumes_from_the_markers_after_the_checkpoints_were_dropped(has_neighbour):
    """Discovery, the change stream that looks for new collections, survives losing its checkpoint.

    It resumes a minute before the position in the marker of `users`. It therefore finds `orders_1`,
    which was created later, and starts that collection before its first event. With
    `has_neighbour`, another connector's discovery has saved a later position in the same checkpoint
    collection, and that position must not be used.
    """
    world = _World()
    world.oplog.tick(seconds=600)
    marker = Marker(
        position=Position(token=world.oplog.write("users")),
        database=DATABASE,
        checkpoints_id="dropped",
    )
    world.marked = [marker]
    first = world.oplog.write("orders_1")
    if has_neighbour:
        own = Namespace(database=DATABASE, collection=DISCOVERY_NAME)
        globs = Selection.of(world.entries, database=DATABASE)
        await world.checkpoints.store("other").discovery.save_position(
            own, await world.oplog.current_token(), globs, last=None
        )
    await world.run_for(2)
    assert world.positions["orders_1"] < first


@pytest.mark.parametrize("lost", [0, 1, 37, 99, 100])
@virtual_time
@pytest.mark.slow
async def test_checking_many_positions_after_a_switch_of_streams_takes_few_oplog_probes(lost):
    """After a change of NATS stream, under 25 queries show which of 100 positions are in the oplog.

    One query per collection would be too slow: each takes up to half a second, and there may be
    thousands of collections.
    """
    world, probes = _World(), []
    stood = {f"orders_{number}": world.oplog.write(f"orders_{number}") for number in range(100)}
    for name, token in stood.items():
        progress = LaneProgress(position=Position(token=token), stream_seq=0)
        namespace = Namespace(database=DATABASE, collection=name)
        await world.checkpoints.store("old").save(namespace, progress)
    world.oplog.forget(before=None if lost == 100 else stood[f"orders_{lost}"].cluster_time)
    world.oplog.open_faults = lambda: probes.append(None)
    await world.run_for(2)
    assert list(world.observer.late) == list(stood)[:lost]
    assert [name for name in stood if world.positions[name] == stood[name]] == list(stood)[lost:]
    assert len(probes) < 25  # includes discovery's other calls to MongoDB


@virtual_time
async def test_discovery_stops_and_reports_when_its_position_has_left_the_oplog():
    """Discovery, the change stream that looks for new collections, stops at a gap in the oplog.

    With MONGO_ON_HISTORY_LOST=stop, it neither retries nor skips ahead, and the readiness check
    reports why. Collections that were found earlier are still watched.
    """
    world = _World()
    lost, _ = await _lose(world)
    opened = len(world.oplog.streams)
    await world.run_for(600)
    assert len(world.oplog.streams) == opened
    assert world.position == lost
    assert "orders_2" not in world.positions  # it would get a position that is lost
    reason = why_unready(world.discovery)
    assert reason.startswith("new collections can't be found: the position is no longer")
    assert world.heard == {"users", "orders_1"}
    assert not world.observer.renewals


async def _lose(world):
    """Create orders_2, then truncate the oplog; return tokens from before and after the gap."""
    world.oplog.write("orders_1")
    await world.run_for(2)
    lost = world.position
    world.oplog.tick(seconds=5)
    for name in ("orders_1", "orders_2", "movies"):
        world.oplog.write(name)
    world.oplog.forget()
    world.restart()
    return lost, await world.oplog.current_token()


@pytest.mark.parametrize("lost_history", ["now", "snapshot"])
@pytest.mark.parametrize("snapshot_first", [False, True])
@virtual_time
async def test_discovery_skips_an_oplog_gap_if_the_settings_allow_it(lost_history, snapshot_first):
    """With MONGO_ON_HISTORY_LOST=now or snapshot, new collections are found after an oplog gap.

    Discovery, the change stream that looks for them, reports the gap once. It also reports that it
    found `orders_2` late, because that collection was created during the gap. `orders_2` starts at
    the current time, with a snapshot if the settings ask for one.
    """
    world = _World(lost_history=lost_history, snapshot_first=snapshot_first)
    lost, now = await _lose(world)
    kept = world.positions["orders_1"]
    await world.run_for(4, lambda: world.write("orders_3"))
    assert world.heard == {"users", "orders_1", "orders_2", "orders_3"}
    assert why_unready(world.discovery) is None
    assert world.positions["orders_2"] >= now
    assert world.is_snapshot("orders_2") == (snapshot_first or lost_history == "snapshot")
    assert world.positions["orders_1"] == kept  # its lane needs the position to report the gap
    assert not world.is_snapshot("orders_3")
    ((told, found),) = world.observer.renewals
    assert told == lost < now <= found < world.position
    assert set(world.observer.late) == {"orders_2"}
    assert world.observer.late["orders_2"][0] == lost
    world.restart()
    await world.run_for(2)
    assert len(world.observer.renewals) == 1


@virtual_time
async def test_discovery_stops_if_its_position_is_from_another_mongodb_cluster():
    """Discovery, the change stream that looks for new collections, stops at a future position.

    A saved position ahead of MongoDB's clock suggests that MONGO_URI names the wrong cluster. So
    the position is kept, although MONGO_ON_HISTORY_LOST=snapshot allows skipping an oplog gap.
    """
    world = _World(lost_history="snapshot")
    await world.run_for(2)
    begun = world.position
    world.oplog.tick(seconds=5)
    world.oplog.forget()
    world.oplog.now = ClusterTime(begun.cluster_time.seconds - 5, 1)
    world.restart()
    opened = len(world.oplog.streams)
    await world.run_for(600)
    assert world.position == begun
    reason = why_unready(world.discovery)
    assert "MONGO_URI" in reason
    assert len(world.oplog.streams) == opened
    assert not world.observer.renewals


@virtual_time
async def test_discovery_writes_no_checkpoint_from_a_marker_with_a_future_timestamp():
    """A marker whose position is ahead of MongoDB's clock suggests that MONGO_URI is wrong.

    Discovery, the change stream that looks for new collections, has no checkpoint here and would
    derive one from that marker. It reports an error instead, because the checkpoint would stay
    behind in the wrong cluster after MONGO_URI is corrected.
    """
    world = _World()
    world.write("orders_1")
    future = Position(token=ResumeToken.before(world.oplog.now.seconds + 3600))
    world.marked = [Marker(position=future, database=DATABASE, checkpoints_id="another")]
    await world.run_for(2)
    assert "in the future" in why_unready(world.discovery)
    assert not world.positions


@pytest.mark.parametrize("error", [_AWAY, KeyError()])
@pytest.mark.usefixtures("injected_bugs")
@virtual_time
async def test_discovery_is_not_ready_until_its_change_stream_has_responded(error):
    """`mnc` is ready only once discovery, the change stream that finds new collections, responds.

    Until then, collections that match a glob may be unwatched. The readiness check first reports
    that discovery is in progress, then the error from opening the change stream. The check passes
    once a retry succeeds.
    """
    world = _World()
    assert why_unready(world.discovery) == "collection discovery is in progress"
    world.oplog.open_faults = Script(error)
    await world.run_for(0.01)
    reason = why_unready(world.discovery)
    assert reason.startswith("new collections can't be found: ")
    await world.run_for(20)
    assert why_unready(world.discovery) is None


@virtual_time
async def test_discovery_retries_slowly_when_mongodb_rejects_its_change_stream():
    """Discovery, the change stream that looks for new collections, backs off if MongoDB rejects it.

    A rejection needs an operator, so fast retries wouldn't help. Here MongoDB rejects ten attempts,
    which take over 100 seconds. Discovery then recovers and finds a new collection.
    """
    world = _World()
    world.oplog.open_faults = Script(*[SourceRefusedError("no")] * 10)
    await world.run_for(100)
    assert why_unready(world.discovery) is not None
    await world.run_for(600, lambda: world.write("orders_1"))
    assert world.heard == {"users", "orders_1"}


async def _play(seed, lost_history):
    """Write at random, with crashes, faults and, if the policy allows, oplog truncations."""
    rng = random.Random(seed)
    world = _World(seed=seed, lost_history=lost_history)
    await world.run_for(1)
    first = {}
    for _ in range(rng.randint(1, 12)):
        world.oplog.open_faults = Script(*rng.choices([None, _AWAY], k=4))
        world.oplog.reply_faults = Script(*rng.choices([None, None, _AWAY], k=4))
        world.checkpoints.write_faults = Script(*rng.choices(_WRITE_FAULTS, k=4))

        def during():
            for _ in range(rng.randint(0, 3)):
                name = rng.choice(["orders_1", "orders_2", "orders_3", "movies", "orders_old"])
                token = world.oplog.write(name)
                if name not in ("movies", "orders_old"):
                    first.setdefault(name, token)

        if rng.random() < 0.3:
            during()
        if lost_history != "stop" and rng.random() < 0.5:
            world.oplog.tick(seconds=5)
            world.oplog.forget()
        await world.run_for(rng.choice([0.002, 0.004, 0.05, 1.0, 3.0]), during)
        if lost_history == "stop" and rng.random() < 0.2:
            world.oplog.drop_database()
        if rng.random() < 0.5:
            world.restart()
    await world.run_for(120)
    assert world.heard == {"users", *first}, seed
    assert why_unready(world.discovery) is None
    gaps = world.observer.renewals
    for name, token in first.items():
        is_late = world.positions[name] > token
        assert not is_late or any(lost < token < found for lost, found in gaps), (seed, name)
        assert is_late or name not in world.observer.late, (seed, name)
        assert world.is_snapshot(name) == (is_late and lost_history == "snapshot")


@pytest.mark.parametrize("lost_history", ["stop", "now", "snapshot"])
@pytest.mark.parametrize("seed", seeds(8, soak=700))
def test_discovery_misses_no_collection_under_random_faults(seed, lost_history):
    """Discovery, the change stream that looks for new collections, misses none despite faults.

    The faults are restarts, MongoDB errors, and checkpoint writes that fail or aren't acknowledged.
    Each collection must start before its first event, unless that event is in a reported oplog gap.
    """
    run_in_virtual_time(_play, seed, lost_history)


def _select(*entries):
    return Selections.of(entries, home="shop")


def _known(discoveries):
    return {it.key(home="shop") for it in discoveries.known}


def _discoveries(store, oplogs, selections):
    def build(selection, known):
        return discover(selection, known, oplog=oplogs[selection.database], store=store)

    return Discovery(AsyncValue(selections), build)


@virtual_time
async def test_discovery_applies_each_glob_to_its_own_database():
    """With the globs `orders_*` and `crm.lead_*`, each finds new collections in its database only.

    `orders_*` applies to the default database, `shop`, so `crm.orders_1` and `shop.lead_2` are
    ignored. A match is found within two seconds, and its checkpoint includes its database's name.
    """
    checkpoints = FakeCheckpointCollection()
    oplogs = {it: FakeSource(database=it) for it in ("shop", "crm")}
    selections = _select("users", "orders_*", "crm.lead_*", "crm.boss")
    discoveries = _discoveries(checkpoints.store(), oplogs, selections)
    heard = []
    reason = why_unready(discoveries)
    assert reason == "database shop: collection discovery is in progress"
    async with run_and_cancelling(discoveries.run, lambda: heard.append(_known(discoveries))):
        await trio.sleep(2)
        assert why_unready(discoveries) is None
        assert heard[-1] == {"users", "crm.boss"}
        oplogs["crm"].write("lead_1")
        oplogs["crm"].write("orders_1")
        await trio.sleep(2)
        assert heard[-1] == {"users", "crm.boss", "crm.lead_1"}
        oplogs["shop"].write("orders_1")
        oplogs["shop"].write("lead_2")
        await trio.sleep(2)
    assert heard[-1] == {"users", "crm.boss", "crm.lead_1", "orders_1"}
    assert {str(each) for each in checkpoints.saved()} == {
        "shop.",
        "crm.",
        "crm.lead_1",
        "shop.orders_1",
    }


@virtual_time
async def test_discovery_applies_changed_globs_without_a_restart():
    """Collections that still match stay watched, and existing matches of a new glob are found."""
    oplogs = {"shop": FakeSource(database="shop")}
    for name in ("orders_1", "bills_1"):
        oplogs["shop"].write(name)
    discoveries = _discoveries(
        FakeCheckpointCollection().store(), oplogs, _select("users", "orders_*")
    )
    heard = []
    async with run_and_cancelling(discoveries.run, lambda: heard.append(_known(discoveries))):
        await trio.sleep(2)
        assert heard[-1] == {"users", "orders_1"}
        heard.clear()
        assert why_unready(discoveries) is None
        discoveries.current.value = _select("movies", "orders_*", "bills_*")
        assert why_unready(discoveries) == "the changed settings are being applied"
        await trio.sleep(2)
        assert why_unready(discoveries) is None
        assert all(known >= {"movies", "orders_1"} for known in heard)
        assert heard[-1] == {"movies", "orders_1", "bills_1"}
        discoveries.current.value = _select("movies")
        await trio.sleep(2)
        assert heard[-1] == {"movies"}


@virtual_time
async def test_discovery_resumes_where_its_change_stream_failed():
    """After an error, discovery (the change stream that finds new collections) resumes in place.

    It continues from the last position that it read. The checkpoint from before the error is older
    and may be unusable: here it has left the oplog, and removing a shard has the same effect.
    """
    world = _World()
    async with run_and_cancelling(world.discovery.run, lambda: None):
        await trio.sleep(1)
        world.oplog.tick(seconds=5)
        await trio.sleep(1)
        world.oplog.forget(before=world.oplog.now)
        assert world.position.cluster_time < world.oplog.oldest
        world.oplog.reply_faults = Script(_AWAY)
        await trio.sleep(8)
        assert why_unready(world.discovery) is None


@virtual_time
async def test_a_stalled_discovery_is_not_ready(monkeypatch):
    """The readiness check fails if discovery, the change stream that finds new collections, stalls.

    If no collection matches the glob yet, there is no other change stream to reveal the stall.
    """
    world = _World()

    async def cluster_time():
        return world.oplog.now

    async def never_reply(*_, **__):
        await trio.sleep_forever()

    def readings():
        reading = world.discovery.reading()
        return {} if reading is None else {world.discovery: reading}

    mongo = SimpleNamespace(
        cluster_time=cluster_time,
        is_majority_missing=False,
        explain_stall=lambda: Reason("stalled"),
    )
    async with (
        run_and_cancelling(world.discovery.run, lambda: None),
        run_and_cancelling(ReaderStallWatch(mongo, readings).run),
    ):
        await trio.sleep(100)
        assert why_unready(world.discovery) is None
        monkeypatch.setattr(FakeChangeStream, "next_reply", never_reply)
        await trio.sleep(10)
        world.oplog.tick(seconds=1)
        await trio.sleep(40)
        assert why_unready(world.discovery) == "new collections can't be found: stalled"


@virtual_time
async def test_discovery_advances_its_checkpoint_even_if_each_run_is_short():
    """Discovery, the change stream that finds new collections, saves its position in short runs.

    Each of three runs lasts two seconds, less than the ten seconds between periodic saves. If such
    runs saved nothing, the position of a process in a crash loop would eventually leave the oplog,
    and discovery would stop.
    """
    world = _World()
    for _ in range(3):
        elsewhere = world.oplog.write("movies")
        await world.run_for(2)
        assert world.position.cluster_time >= elsewhere.cluster_time
        world.restart()
