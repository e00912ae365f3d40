"""Two connectors that use the same checkpoints for streams on two NATS servers."""

from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.source import FakeSource
from tests.fakes.virtual_time import virtual_time
from trio_util import run_and_cancelling

from mnc.mongo.shared_checkpoints import SharedCheckpointsWatch, Usage, shared_streams

_USERS = Usage(["users"], None)


@asynccontextmanager
async def _connector(documents, created, usage=_USERS):
    async def ask():
        return created

    watch = SharedCheckpointsWatch(
        connection=documents, collection="tokens", created={"cs": ask}, usage=lambda: usage
    )
    async with run_and_cancelling(watch.run):
        yield watch


async def _wait(source, seconds):
    for _ in range(seconds):
        await trio.sleep(1)
        source.tick(seconds=1)


@pytest.mark.parametrize(
    ("created", "first", "second", "is_shared"),
    [
        ("9:05", _USERS, _USERS, True),
        ("9:05", Usage(["users"], "connector"), Usage(["movies"], "connector"), True),
        ("9:05", Usage(["a_*"], None), Usage(["b_*"], None), True),
        ("9:05", _USERS, Usage(["movies"], None), False),
        ("9:00", _USERS, _USERS, False),
    ],
    ids=["a collection", "a group", "a discovery", "nothing in common", "one NATS"],
)
@virtual_time
async def test_connectors_that_affect_each_other_say_so(created, first, second, is_shared):
    """Or nobody would know why a command has no effect, or why leaders keep changing."""
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    with capture_logs() as logs:
        async with _connector(documents, "9:00", first) as one:
            async with _connector(documents, created, second) as other:
                await _wait(source, 20)
                assert [bool(it.not_ready_because()) for it in (one, other)] == [is_shared] * 2
                assert bool(shared_streams(documents, now=documents.now())) == is_shared
            await _wait(source, 100)
            assert one.not_ready_because() is None
            assert not shared_streams(documents, now=documents.now())
    assert [it["event"] for it in logs] == ["positions.shared"] * 2 * is_shared


@virtual_time
async def test_a_restored_stream_is_not_another_connector():
    """It has a new creation time as well, and its instances have to become ready."""
    source = FakeSource()
    documents = FakeCheckpointCollection(source)
    async with _connector(documents, "9:00"):
        await _wait(source, 20)
    async with _connector(documents, "9:05") as watch:
        for _ in range(60):
            await _wait(source, 1)
            assert watch.not_ready_because() is None
