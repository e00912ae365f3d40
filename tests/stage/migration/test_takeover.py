"""Read the positions of an earlier connector, and store those for `mnc serve`."""

import pytest
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.faults import Script
from tests.fakes.source import FakeSource
from tests.fakes.stream import FakeStream
from tests.fakes.tokens import event_token
from tests.fakes.values import DATABASE, NAMESPACE
from tests.fakes.virtual_time import virtual_time

from mnc.config import load_settings
from mnc.errors import SourceUnavailableError
from mnc.migration.decision import KnownPositions
from mnc.migration.takeover import StreamMovedError, lost_positions, take_over
from mnc.model import ClusterTime, StreamSeq
from mnc.mongo.checkpoints.other_connector_tokens import EarlierTokens
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position
from mnc.position.resume import resume_from

_SETTINGS = load_settings(
    {"MONGO_URI": f"mongodb://127.0.0.1/{DATABASE}", "MONGO_WATCH_COLLECTIONS": "users"}
)


def known(newest, *, event=None):
    """Return where `users` stands."""
    earlier = EarlierTokens(place="test.tokens", documents=1, unreadable=0, newest=newest)
    return KnownPositions(
        collection="users",
        earlier=earlier,
        published=None,
        event=event,
        own=None,
    )


async def apply(stream, store, start):
    """Take `users` over, to go on after `start`."""
    await take_over(_SETTINGS, "users", start, stream=stream, store=store)


async def mark(stream, position):
    """Let the stream have a marker, as it puts one behind the last event."""
    await stream.ensure()
    batch = Batch(
        events=(),
        collection="users",
        marker=Marker(position=Position(token=position)),
        expected_seq=StreamSeq(0),
    )
    await stream.publish(batch)


@virtual_time
async def test_oplog_decides_what_is_lost():
    """Tokens before its beginning and in the future are lost."""
    source = FakeSource()
    old = source.write("users")
    source.forget()
    new = source.write("users")
    assert await lost_positions(source, [known(new)]) == {}
    lost = await lost_positions(source, [known(new, event=old)])
    assert set(lost) == {old}
    future = event_token(ClusterTime(source.now.seconds + 3600, 1))
    lost = await lost_positions(source, [known(future, event=new)])
    assert set(lost) == {future}


@virtual_time
async def test_an_unavailable_mongodb_is_no_lost_position():
    """Only MongoDB's own word makes a position lost."""
    source = FakeSource()
    token = source.write("users")
    source.open_faults = Script(SourceUnavailableError("away"))
    with pytest.raises(SourceUnavailableError):
        await lost_positions(source, [known(token)])


@virtual_time
async def test_the_token_wins_over_an_older_event_in_the_stream():
    """The checkpoint names the stream's fence."""
    source, stream, store = FakeSource(), FakeStream(), FakeCheckpointCollection().store()
    event, newest = source.write("users"), source.write("movies")
    await mark(stream, event)
    await apply(stream, store, newest)
    reached = resume_from(await stream.read_position("users"), await store.load(NAMESPACE))
    assert reached.position.token == newest


@virtual_time
async def test_a_new_event_stops_the_migration():
    """The earlier connector still publishes, so nothing is written."""
    source, stream, store = FakeSource(), FakeStream(), FakeCheckpointCollection().store()
    newest, later = source.write("users"), source.write("users")
    await mark(stream, later)
    with pytest.raises(StreamMovedError):
        await apply(stream, store, newest)
    assert await store.load(NAMESPACE) is None
