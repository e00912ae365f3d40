"""A cluster member stores an initial position for each collection before it becomes ready."""

import os
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio
from tests.fakes.discovery import discover
from tests.fakes.faults import Script
from tests.fakes.values import DATABASE, ns, why_unready
from tests.fakes.virtual_time import virtual_time
from tests.stage.process import Process, World
from trio_util import AsyncValue, run_and_cancelling

from mnc.config import Selections, load_settings
from mnc.errors import CheckpointUnavailableError
from mnc.service.cluster_member import FirstPositions
from mnc.service.discovery import Discovery
from mnc.service.settings_file import SettingsFile


def _select(*entries):
    return Selections.of(entries, home=DATABASE)


@dataclass(kw_only=True)
class _Instance:
    """An instance that owns nothing yet."""

    watched: AsyncValue[Selections]
    world: World = field(default_factory=World)

    def __post_init__(self):
        self._process = Process(self.world)
        self.positions = FirstPositions(
            Discovery(self.watched, self._discovery),
            begin=self._process.builder.begin,
            store=self.world.store,
        )

    @asynccontextmanager
    async def running(self):
        async with (
            run_and_cancelling(self._process.session.run),
            run_and_cancelling(self.positions.run),
        ):
            yield

    async def get_ready(self):
        """Wait for the initial positions, and check that the instance is ready."""
        await trio.sleep(5)
        assert why_unready(self.positions) is None

    def begun(self):
        return {each.collection for each in self.world.checkpoints.saved()}

    def _discovery(self, *selected):
        world = self.world
        return discover(*selected, oplog=world.source, store=world.store)


@virtual_time
async def test_changes_made_before_a_collection_has_an_owner_are_published():
    """The initial position is saved at startup, as the leader may assign the collection late."""
    instance = _Instance(watched=AsyncValue(_select("users")))
    assert why_unready(instance.positions) is not None
    async with instance.running():
        await instance.get_ready()
    world = instance.world
    world.write("users", count=3)
    await trio.sleep(60)
    async with Process(world, "users", epoch=1):
        await trio.sleep(10)
    assert world.stored("users") == world.source.tokens("users")


@virtual_time
async def test_an_instance_is_not_ready_until_added_collections_have_a_position():
    """Adding watched collections makes an instance unready until their start positions are saved.

    A change made before that moment may never be published, so a script that waits for readiness
    before it writes could otherwise lose its first changes.
    """
    instance = _Instance(watched=AsyncValue(_select("users")))
    async with instance.running():
        await instance.get_ready()
        instance.watched.value = _select("users", "movies", "order_*")
        assert why_unready(instance.positions) is not None
        await instance.get_ready()
        assert instance.begun() == {"users", "movies", ""}  # one for all that a glob matches


@virtual_time
async def test_a_missing_checkpoint_is_restored_from_the_marker_at_startup():
    """Dropping the database deletes the checkpoint, but the stream still has the position."""
    instance = _Instance(watched=AsyncValue(_select("users")))
    world = instance.world
    async with Process(world, "users"):
        await trio.sleep(1)
        world.write("users")
        await trio.sleep(1)
    world.drop_database()
    async with instance.running():
        await instance.get_ready()
    assert world.checkpoint("users").position == world.position("users").position


@virtual_time
async def test_an_instance_is_not_ready_while_it_cannot_save_an_initial_position():
    """Changes could be missed meanwhile, so readiness reports the error until a retry succeeds."""
    instance = _Instance(watched=AsyncValue(_select("users")))
    instance.world.checkpoints.write_faults = Script(CheckpointUnavailableError("MongoDB is away"))
    async with instance.running():
        await trio.sleep(1)
        assert "MongoDB is away" in str(why_unready(instance.positions))
        await instance.get_ready()
    assert instance.begun() == {"users"}


@pytest.fixture
def file(tmp_path):
    """Return a function that writes a TOML file, with a new modification time at each call."""
    path = tmp_path / "mnc.toml"
    times = iter(range(1, 100))

    def write(text):
        path.write_text(text)
        os.utime(path, (0, next(times)))
        return path

    return write


async def test_warnings_about_the_settings_file_clear_when_the_file_is_fixed(file, autojump_clock):
    """The file is reloaded, so reverting a bad edit needs no restart."""
    good = 'mongo_watch_collections = "users"\n'
    path = file(good)
    environ = {"MONGO_URI": "mongodb://host/shop?replicaSet=rs0", "MNC_CONFIG": str(path)}
    load = partial(load_settings, environ)
    followed = SettingsFile(str(path), load(), load)
    selections = followed.selections
    async with run_and_cancelling(followed.run):
        for text, warning in [
            ("mongo_watch_collections = ]", "is not valid TOML"),
            (good + 'nats_stream_name = "other"\n', "NATS_STREAM_NAME"),
            (good, None),
            ('mongo_watch_collections = "orders"\n', None),
        ]:
            await trio.sleep(5)
            file(text)
            await trio.sleep(5)
            assert [warning in it.sentence for it in followed.problems()] == (
                [True] if warning else []
            )
        assert selections.value.names == (ns("shop.orders"),)
