"""A new collection that arrives with its documents, as the result of `$out` does.

MongoDB emits a rename for it, and no events for its documents.
"""

import pytest
import trio
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.nats import FakeNats
from tests.fakes.source import FakeChangeStream, FakeSource
from tests.fakes.virtual_time import virtual_time
from tests.stage.single_instance import SingleInstance, watching
from trio_util import run_and_cancelling

_READS = ["read"] * 3


class _World:
    def __init__(self, snapshot, operations="insert"):
        self.source, self._nats = FakeSource(), FakeNats(duplicate_window_s=0)
        self.stream = self._nats.stream
        self.source.tick(seconds=600)
        self._checkpoints = FakeCheckpointCollection(self.source)
        self._settings = watching(
            "report_*", mongo_snapshot=snapshot, mongo_watch_operations=operations
        )

    async def run_for(self, seconds, during=lambda: None):
        """Run an instance, call `during` after a second, and kill it `seconds` later."""
        instance = SingleInstance(self._settings, checkpoints=self._checkpoints, nats=self._nats)
        async with run_and_cancelling(instance.run):
            await trio.sleep(1)
            during()
            await trio.sleep(seconds)

    def make_report(self):
        self.source.insert("staging", 3)
        self.source.rename("staging", "report_1")

    @property
    def published(self):
        return [it.operation for it in self.stream.events]


@pytest.fixture
def slow_readers(monkeypatch):
    """Let the lanes' change streams lag, so that a snapshot could overtake the rename."""
    next_reply = FakeChangeStream.next_reply

    async def late_reply(self, **options):
        await trio.sleep(3 if self.collections else 0)
        return await next_reply(self, **options)

    monkeypatch.setattr(FakeChangeStream, "next_reply", late_reply)


@pytest.mark.parametrize("killed_after_s", [None, 0.002, 0.005, 0.01, 0.02, 1, 3.1, 6.1])
@pytest.mark.parametrize("operations", ["insert", "insert,rename"])
@pytest.mark.parametrize("snapshot", ["initial", "when_needed"])
@pytest.mark.usefixtures("slow_readers")
@virtual_time
async def test_its_documents_are_published_once_and_after_the_rename(
    snapshot, operations, killed_after_s
):
    """Consumers clear their copy at a rename, so they would lose documents that precede it.

    Without `killed_after_s`, the collection arrives while no instance runs.
    """
    world = _World(snapshot, operations)
    if killed_after_s is None:
        await world.run_for(1)
        world.make_report()
    else:
        await world.run_for(killed_after_s, world.make_report)
    await world.run_for(60)
    await world.run_for(60)
    assert world.published == ["rename"] * ("rename" in operations) + _READS


@virtual_time
async def test_with_never_and_without_renames_only_its_later_changes_are_published():
    world = _World("never")
    await world.run_for(60, world.make_report)
    await world.run_for(60, lambda: world.source.write("report_1", document_id=9))
    assert world.published == ["insert"]


@virtual_time
async def test_every_published_rename_is_followed_by_its_documents():
    world = _World("initial", "insert,rename")
    await world.run_for(60, world.make_report)
    await world.run_for(60, world.make_report)
    assert world.published == ["rename", *_READS] * 2
