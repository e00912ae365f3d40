"""Read the positions of an earlier connector, and store those for `mnc serve`."""

import pytest
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.faults import Script
from tests.fakes.nats import FakeNats
from tests.fakes.source import FakeSource
from tests.fakes.tokens import event_token
from tests.fakes.values import DATABASE, NAMESPACE
from tests.fakes.virtual_time import virtual_time

from mnc.commands.migration.decision import KnownPositions
from mnc.commands.migration.takeover import StreamMovedError, lost_positions, take_over
from mnc.config import load_settings
from mnc.errors import SourceUnavailableError
from mnc.model import ClusterTime, StreamSeq
from mnc.mongo.checkpoints.other_connector_tokens import EarlierTokens
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position
from mnc.position.resume import resume_from

_SETTINGS = load_settings(
    {"MONGO_URI": f"mongodb://127.0.0.1/{DATABASE}", "MONGO_WATCH_COLLECTIONS": "users"}
)


def known(newest, *, event=None):
    """Return the known positions of `users`."""
    earlier = EarlierTokens(place="test.tokens", documents=1, unreadable=0, newest=newest)
    return KnownPositions(
        collection="users",
        earlier=earlier,
        published=None,
        event=event,
        own=None,
    )


async def apply(stream, store, start):
    """Migrate `users` so that it resumes after `start`."""
    await take_over(_SETTINGS, "users", start, stream=stream, store=store)


async def mark(stream, position):
    """Store a marker at `position`, as if that were the stream's last event."""
    await stream.ensure()
    batch = Batch(
        events=(),
        collection="users",
        marker=Marker(position=Position(token=position)),
        expected_seq=StreamSeq(0),
    )
    await stream.publish(batch)


@virtual_time
async def test_migration_reports_resume_tokens_outside_the_oplog_as_lost():
    """A token is unusable if it is older than the oplog's first entry or lies in the future."""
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
async def test_migration_does_not_mistake_a_mongodb_outage_for_a_lost_position():
    """The connection error is raised, because the resume token may still be in the oplog."""
    source = FakeSource()
    token = source.write("users")
    source.open_faults = Script(SourceUnavailableError("away"))
    with pytest.raises(SourceUnavailableError):
        await lost_positions(source, [known(token)])


@virtual_time
async def test_a_migrated_token_takes_precedence_over_an_older_position_in_the_stream():
    """After the migration, mnc resumes from the previous connector's newest resume token."""
    source, stream, store = FakeSource(), FakeNats().driver(), FakeCheckpointCollection().store()
    event, newest = source.write("users"), source.write("movies")
    await mark(stream, event)
    await apply(stream, store, newest)
    reached = resume_from(await stream.read_position("users"), await store.load(NAMESPACE))
    assert reached.position.token == newest


@virtual_time
async def test_migration_aborts_if_the_stream_has_advanced_past_the_chosen_token():
    """Migrating from a previous connector fails if the stream is ahead of that connector's token.

    Such a newer position means that the connector is still publishing, so no checkpoint is written.
    """
    source, stream, store = FakeSource(), FakeNats().driver(), FakeCheckpointCollection().store()
    newest, later = source.write("users"), source.write("users")
    await mark(stream, later)
    with pytest.raises(StreamMovedError):
        await apply(stream, store, newest)
    assert await store.load(NAMESPACE) is None
