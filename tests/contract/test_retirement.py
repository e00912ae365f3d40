"""The retirement of dropped collections relies on this behaviour of MongoDB and JetStream.

To retire a collection is to stop watching it and clean up its checkpoint and marker.
"""

import time
from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, reached_at
from tests.contract.fake_server import on_fake_server_too
from tests.contract.stores import TOKENS_COLLECTION
from tests.fakes.values import NAMESPACE, checkpoint, ns, token
from tests.support.jetstream import publish_message

from mnc.config import Selection
from mnc.encode.subject import StreamSubjects
from mnc.errors import FenceLostError
from mnc.model import ALL_DATABASES, DISCOVERY_NAME, Namespace
from mnc.mongo.checkpoints.requests import MongoRequests
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.retired_markers import RetiredMarkers
from mnc.position.model import Marker, Position
from mnc.position.retirement import RetirementRecord

_DISCOVERY = Namespace(database=NAMESPACE.database, collection=DISCOVERY_NAME)
_GLOBS = Selection.of(["*"], database=NAMESPACE.database)


def _record(number):
    return RetirementRecord(
        database=NAMESPACE.database,
        token=token(number),
        included=(".*",),
        excluded=(),
        kept=frozenset([ns("a")]),
    )


async def test_a_leader_that_missed_a_cleanup_of_dropped_collections_cannot_advance_discovery(
    mongo_store,
):
    """A former leader can't save discovery's position once a new leader has run a cleanup.

    Discovery is the change stream that finds new collections. A cleanup stops watching dropped
    collections and stores a "retirement record", the list of those still watched. A save succeeds
    only if its argument `last` is the current retirement record. The former leader believes that
    the dropped collections are still watched, so its discovery ignores their writes. If one were
    recreated, saving that discovery's position would skip the collection's first events.
    """
    store, record = mongo_store.store(), _record(5)
    assert await store.discovery.save_position(_DISCOVERY, token(4), _GLOBS, last=None)
    assert not await store.discovery.save_retirement(_DISCOVERY, _record(3), last=None)
    assert await store.discovery.save_retirement(_DISCOVERY, record, last=None)
    assert not await store.discovery.save_position(_DISCOVERY, token(9), _GLOBS, last=None)
    assert not await store.discovery.save_retirement(_DISCOVERY, _record(9), last=_record(3))
    assert await store.discovery.save_position(_DISCOVERY, token(6), _GLOBS, last=record)
    assert (await store.load(_DISCOVERY)).position.token == token(6)
    assert await store.discovery.load_retirement(_DISCOVERY) == record


async def test_a_retirement_gives_the_checkpoint_collection_an_id_if_it_has_none(mongo_store):
    """Recording a cleanup of dropped collections (a retirement) creates a missing id, only once.

    The checkpoint collection loses its random id if it is dropped while mnc runs. Without the id,
    mnc couldn't warn that a later switch to another checkpoint collection may skip or repeat the
    changes of a dropped collection.
    """
    store, record = mongo_store.store(), _record(5)
    await store.discovery.save_position(_DISCOVERY, token(4), _GLOBS, last=None)
    assert await store.identity() is None
    assert await store.discovery.save_retirement(_DISCOVERY, record, last=None)
    assert (identity := await store.identity()) is not None
    assert await store.discovery.save_retirement(_DISCOVERY, _record(8), last=record)
    assert await store.identity() == identity


async def test_the_retirement_record_is_cached_until_it_changes(mongo_store):
    """The retirement record, a list of watched collections, is downloaded only if it has changed.

    mnc stores that list each time it cleans up after dropped collections. Each of up to 20,000
    lanes consults the list when it starts, so downloading it every time would slow down the start.
    """
    store, other, record = mongo_store.store(), mongo_store.store(), _record(5)
    await other.discovery.save_position(_DISCOVERY, token(4), _GLOBS, last=None)
    assert await other.discovery.save_retirement(_DISCOVERY, record, last=None)
    first = await store.discovery.load_retirement(_DISCOVERY)
    assert await other.discovery.save_position(_DISCOVERY, token(6), _GLOBS, last=record)
    assert await store.discovery.load_retirement(_DISCOVERY) is first
    assert await other.discovery.save_retirement(_DISCOVERY, _record(8), last=record)
    assert await store.discovery.load_retirement(_DISCOVERY) == _record(8)


@pytest.mark.parametrize("end", ["advanced", "dropped", "recreated"])
async def test_a_cached_retirement_record_is_discarded_when_its_document_changes_or_is_deleted(
    mongo_store, mongo_client, database, end
):
    """The "retirement record", a list of watched collections, is never read from an outdated cache.

    mnc stores that list each time it cleans up after dropped collections. An outdated list would
    make collections that were found since look dropped, and stop them. The list shares a document
    with the position of discovery, the change stream that looks for new collections. Here the
    document is deleted ("dropped") or replaced ("recreated"), or an older mnc version invalidates
    the list by updating only the position ("advanced").
    """
    store, tokens = mongo_store.store(), mongo_client[database][TOKENS_COLLECTION]

    async def retire(record):
        await store.create(_DISCOVERY, checkpoint(4, stream_seq=0))
        assert await store.discovery.save_retirement(_DISCOVERY, record, last=None)

    await retire(_record(5))
    assert await store.discovery.load_retirement(_DISCOVERY) == _record(5)
    expected = None
    if end == "advanced":  # by a version that doesn't maintain retirement records
        tokens.update_one({"_id.collection": DISCOVERY_NAME}, {"$set": {"token": token(6).data}})
    else:
        tokens.delete_many({})
    if end == "recreated":
        await retire(expected := replace(_record(5), kept=frozenset([ns("a"), ns("b")])))
    assert await store.discovery.load_retirement(_DISCOVERY) == expected


async def test_a_delayed_cleanup_keeps_the_checkpoint_of_a_recreated_collection(mongo_store):
    """`mnc` deletes a dropped collection's checkpoint, unless the collection exists again."""
    store, record = mongo_store.store(), _record(5)
    await store.discovery.check_removal()
    await store.create_found(NAMESPACE, checkpoint(1, stream_seq=0), after=None)
    await store.create_found(NAMESPACE, checkpoint(6, stream_seq=0), after=record)
    await store.create_found(NAMESPACE, checkpoint(7, stream_seq=0), after=record)
    await store.discovery.save_position(_DISCOVERY, token(4), _GLOBS, last=None)
    assert await store.discovery.save_retirement(_DISCOVERY, record, last=None)
    await store.discovery.remove_obsolete(NAMESPACE, record)
    assert (await store.load(NAMESPACE)).position.token == token(6)
    assert await store.discovery.save_retirement(_DISCOVERY, _record(8), last=record)
    await store.discovery.remove_obsolete(NAMESPACE, _record(8))
    assert await store.load(NAMESPACE) is None


async def test_a_delayed_cleanup_keeps_the_checkpoint_of_a_collection_that_is_watched_again(
    mongo_store,
):
    """A dropped collection's checkpoint is about to be deleted, but the collection is back in use.

    Without the checkpoint, the collection's next start would begin at the present and skip changes.
    """
    store, outdated = mongo_store.store(), _record(5)
    await store.discovery.save_position(_DISCOVERY, token(4), _GLOBS, last=None)
    assert await store.discovery.save_retirement(_DISCOVERY, outdated, last=None)
    current = replace(_record(8), kept=frozenset([NAMESPACE]))
    assert await store.discovery.save_retirement(_DISCOVERY, current, last=outdated)
    await store.create(NAMESPACE, checkpoint(9, stream_seq=0))
    await store.discovery.remove_obsolete(NAMESPACE, outdated)
    assert await store.load(NAMESPACE) is not None


async def test_the_cleanup_of_a_dropped_collection_keeps_a_checkpoint_with_a_pause_request(
    mongo_store, mongo_connection
):
    """A dropped collection's checkpoint is normally deleted, but not if it holds an `mnc pause`.

    The pause must still apply if the collection is created again.
    """
    store, record = mongo_store.store(), _record(5)
    await store.create(NAMESPACE, checkpoint(1, stream_seq=0))
    await store.discovery.save_position(_DISCOVERY, token(4), _GLOBS, last=None)
    assert await store.discovery.save_retirement(_DISCOVERY, record, last=None)
    requests = MongoRequests(
        mongo_connection, collection=TOKENS_COLLECTION, stream_of=lambda _: "cs"
    )
    assert await requests.pause(NAMESPACE)
    await store.discovery.remove_obsolete(NAMESPACE, record)
    _, pending = await store.inspect(NAMESPACE)
    assert pending.must_pause


def _markers(session, stream):
    return RetiredMarkers(StreamApi(session, stream=stream), StreamSubjects(stream))


@on_fake_server_too
async def test_a_dropped_collections_marker_expires_only_if_its_position_precedes_the_cleanup(
    jetstream, nats_session
):
    """A dropped collection's marker gets a TTL only if it is older than the decision to clean up.

    That decision is made at a resume token, `before`. A marker at or after that token may belong to
    a recreated collection, and must stay. So a marker at token 2 is kept for `before` = 2, and
    replaced by an expiring copy for `before` = 3. The copy also fences out the previous owner.
    """
    await jetstream.port.ensure()
    markers = _markers(nats_session, jetstream.name)
    fence = await jetstream.port.publish(batch_of(jetstream, 1, 2))
    assert await markers.can_expire()
    assert not await markers.expire("users", before=token(2))
    assert not (await markers.position("users")).marker.is_retired
    assert await markers.expire("users", before=token(3))
    assert (await markers.position("users")).marker.is_retired
    with pytest.raises(FenceLostError):
        await jetstream.port.publish(batch_of(jetstream, 3, fence=fence))


@on_fake_server_too
async def test_a_marker_that_advances_during_the_cleanup_of_its_collection_does_not_expire(
    jetstream, nats_session
):
    """Just before mnc gives a dropped collection's marker a TTL, a new batch replaces the marker.

    The collection is in use again, so the new marker stays. `expire` returns False, so that the
    caller keeps the checkpoint too.
    """
    await jetstream.port.ensure()
    fence = await jetstream.port.publish(batch_of(jetstream, 1))

    class OvertakenApi(StreamApi):
        async def store(self, *message):
            await jetstream.port.publish(batch_of(jetstream, 7, fence=fence))
            return await super().store(*message)

    api = OvertakenApi(nats_session, stream=jetstream.name)
    markers = RetiredMarkers(api, StreamSubjects(api.stream))
    assert not await markers.expire("users", before=token(3))
    assert not (await markers.position("users")).marker.is_retired


@on_fake_server_too
async def test_expiring_a_dropped_collections_marker_does_not_hide_an_event_beyond_its_position(
    jetstream, nats_session
):
    """The cleanup of a dropped collection replaces its marker with a copy that has a TTL.

    Here a partly stored batch has left an event that is newer than the marker's position. That
    event must still be found, or mnc would publish it twice if it had to resume without
    checkpoints.
    """
    await jetstream.port.ensure()
    fence = await jetstream.port.publish(batch_of(jetstream, 1))
    (event,) = batch_of(jetstream, 2).events
    await trio.to_thread.run_sync(publish_message, jetstream.url, event.subject, event.payload)
    await jetstream.port.publish(mark_of(reached_at(1, fence)))
    assert await _markers(nats_session, jetstream.name).expire("users", before=token(3))
    assert (await jetstream.port.read_position("users")).position.token == token(2)


@on_fake_server_too
async def test_a_purged_message_is_not_mistaken_for_data_loss(jetstream, nats_session):
    """`has_lost` is true for a message that NATS has lost, but not for one that was purged.

    mnc asks this before it deletes a dropped collection's checkpoint, because lost events must be
    published again first. Purged events are not republished, and neither are events that are older
    than the stream itself.
    """
    await jetstream.port.ensure()
    markers = _markers(nats_session, jetstream.name)
    seq = await jetstream.port.publish(batch_of(jetstream, 1, collection="orders"))
    now_s = int(time.time())
    assert await markers.has_lost(seq + 1, not_before_s=now_s)
    assert not await markers.has_lost(seq + 1, not_before_s=now_s - 3600)  # a new stream
    await jetstream.ask("STREAM.PURGE", {"keep": 1})
    assert not await markers.has_lost(seq - 1, not_before_s=now_s)


@on_fake_server_too
async def test_the_marker_that_records_the_cleanup_of_dropped_collections_never_moves_backwards(
    jetstream, nats_session
):
    """The retirement marker keeps the highest position written to it: after 5, 7 and 6, it is at 7.

    mnc deletes the checkpoints and markers of dropped collections. The retirement marker stays in
    the stream and records up to which position their events were published, so that they aren't
    published again.
    """
    await jetstream.port.ensure()
    for number in (5, 7, 6):
        marker = Marker(position=Position(token=token(number)), database=ALL_DATABASES)
        await _markers(nats_session, jetstream.name).note_retirement(marker)
    (found,) = await jetstream.port.markers()
    assert (found.position.token, found.database, found.is_retired) == (
        token(7),
        ALL_DATABASES,
        True,
    )


@on_fake_server_too
async def test_retirement_markers_are_looked_up_for_the_given_database_and_the_whole_deployment(
    jetstream, nats_session
):
    """A lookup for `shop` returns its retirement marker and that of all databases, but no others.

    A retirement marker is a message in the stream that records up to which position mnc has cleaned
    up after dropped collections. It is written for one database, or for all if all are watched.
    """
    await jetstream.port.ensure()
    for database in ("shop", "north", ALL_DATABASES):
        marker = Marker(position=Position(token=token(5)), database=database)
        await _markers(nats_session, jetstream.name).note_retirement(marker)
    found = await jetstream.port.retirement_markers("shop", in_all_streams=False)
    assert [it.database for it in found] == ["shop", ALL_DATABASES]


@on_fake_server_too
async def test_markers_of_dropped_collections_do_not_expire_in_a_work_queue(
    jetstream, nats_session
):
    """A dropped collection's marker normally gets a TTL, but not with work-queue retention.

    In a work queue, a missing marker looks as if a consumer had removed it, so a former owner would
    keep publishing instead of being fenced out.
    """
    config = {"name": jetstream.name, "subjects": [f"{jetstream.name}.>"], "retention": "workqueue"}
    await jetstream.ask("STREAM.CREATE", config)
    await jetstream.port.ensure()
    assert not await _markers(nats_session, jetstream.name).can_expire()
