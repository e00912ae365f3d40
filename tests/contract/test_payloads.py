"""Large payloads in the object store can be read by every client, and are cleaned up."""

import asyncio
import hashlib

import mnc_client
import nats
import pytest
import trio
from tests.contract.batches import mark_of, reached_at
from tests.contract.conftest import either
from tests.fakes.payloads import FakePayloadStore
from tests.fakes.values import event
from tests.support.jetstream import ask_jetstream, publish_message

from mnc.encode.payload_reference import with_reference
from mnc.errors import NatsUnavailableError, OutcomeUnknownError, StreamFullError
from mnc.model import StreamSeq
from mnc.nats.buckets.large_payloads import JetStreamPayloadStore
from mnc.nats.config.payload_bucket import Bucket
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.writers import Batch
from mnc.position.model import Marker, Position

_PAYLOAD = b'{"a":"%b"}' % (b"x" * 1_500_000)

_MIN_AGE_S = 1
"""Longer than a busy machine takes between storing a payload and publishing its message."""

_PAUSE_S = 1.5
"""A pause after which a payload is older than `_MIN_AGE_S`."""


class _Payloads:
    def __init__(self, session, harness):
        self.session = session
        self.harness = harness
        self.store = JetStreamPayloadStore(session, stream=harness.name, ack_timeout_s=5.0)
        self.bucket = Bucket.of_stream(harness.name)

    async def chunks(self):
        return await self._count(self.bucket.all_chunks)

    async def objects(self):
        return await self._count(self.bucket.all_metas)

    async def sweep(self, min_age_s, *, has_keys=False):
        store = JetStreamPayloadStore(self.session, stream=self.harness.name, has_keys=has_keys)
        return await store.sweep(min_age_s)

    async def publish(self, published, *, fence=0):
        batch = Batch(
            events=[published],
            collection="users",
            marker=Marker(position=Position(token=published.token)),
            expected_seq=StreamSeq(fence),
        )
        return await self.harness.port.publish(batch)

    async def consume(self, function):
        async def run():
            client = await nats.connect(self.harness.url)
            try:
                return await function(client.jetstream())
            finally:
                await client.close()

        return await trio.to_thread.run_sync(asyncio.run, run())

    async def read(self, reference):
        """Return an object as nats-py's object store does, which also checks its digest."""

        async def get(jetstream):
            store = await jetstream.object_store(reference.bucket)
            return (await store.get(reference.object)).data or b""

        return await self.consume(get)

    def other_store(self):
        """Return the store of another instance."""
        return JetStreamPayloadStore(self.session, stream=self.harness.name)

    async def ask(self, verb, body=None):
        return await trio.to_thread.run_sync(
            ask_jetstream, self.harness.url, f"{verb}.{self.bucket.stream}", body
        )

    async def _count(self, subjects):
        answer = await self.ask("STREAM.INFO", {"subjects_filter": subjects})
        state = answer["state"]
        return len(state.get("subjects") or {})


@pytest.fixture
async def payloads(nats_session, jetstream):
    await jetstream.port.ensure()
    return _Payloads(nats_session, jetstream)


@pytest.fixture
async def real_store(payloads):
    return payloads.store


store = either(FakePayloadStore, "real_store", server="nats")


async def test_storing_a_payload_returns_a_reference_with_its_name_size_and_digest(store):
    """The payload of an event that is too large for a NATS message is put in an object store."""
    reference = await store.put("82AB", _PAYLOAD)
    assert reference.object.startswith("82AB")
    assert reference.bytes == len(_PAYLOAD)
    assert reference.sha256 == hashlib.sha256(_PAYLOAD).hexdigest()
    assert await store.put("82AB", _PAYLOAD) == reference


@pytest.mark.parametrize("key", ["", "$KV.users.a"])
async def test_a_standard_nats_client_can_read_a_stored_payload(payloads, key):
    """nats-py's object store returns the payload, and accepts its digest."""
    reference = await payloads.store.put("sha256:00ff", _PAYLOAD, key=key)
    assert await payloads.read(reference) == _PAYLOAD


def _before_request(monkeypatch, session, number, meanwhile):
    """Await `meanwhile` before the session's request with this number; return the requests."""
    subjects = []

    def hooked(send):
        async def request(subject, *args, **options):
            subjects.append(subject)
            if len(subjects) == number:
                await meanwhile()
            return await send(subject, *args, **options)

        return request

    for method in ("request", "request_all"):
        monkeypatch.setattr(session, method, hooked(getattr(session, method)))
    return subjects


@pytest.mark.parametrize("frozen_before", [1, 2, 4, 5], ids=["check", "chunk", "meta", "purge"])
async def test_a_former_owner_does_not_overwrite_its_successors_payload(
    payloads, monkeypatch, frozen_before
):
    """The payload of an event that is too large for a NATS message is put in an object store.

    An owner freezes during such an upload, and the new owner uploads its own version of the same
    event. That version must stay intact when the former owner wakes up.
    """
    await payloads.store.put("82AB", b"of an earlier attempt")
    stored = []

    async def take_over():
        stored.append(await payloads.other_store().put("82AB", b"of the successor"))

    _before_request(monkeypatch, payloads.session, frozen_before, take_over)
    await payloads.store.put("82AB", _PAYLOAD)
    assert await payloads.read(stored[0]) == b"of the successor"


async def test_a_stalled_cleanup_does_not_remove_a_payload_that_was_stored_again(
    payloads, monkeypatch
):
    """A cleanup decides to remove an unused payload, which is uploaded again just before the purge.

    Payloads too large for a NATS message are kept in an object store, from which a periodic cleanup
    removes the unused ones.
    """
    await payloads.store.put("82AB", b"orphan")
    send, stored = StreamApi.query, []

    async def query(api, verb, *args, **options):
        if verb == "STREAM.PURGE" and not stored:
            stored.append(None)
            stored.append(await payloads.store.put("82AB", b"again"))
        return await send(api, verb, *args, **options)

    monkeypatch.setattr(StreamApi, "query", query)
    await payloads.sweep(0)
    assert await payloads.read(stored[1]) == b"again"


async def test_a_payload_stays_intact_if_the_acknowledgement_of_its_upload_is_lost(
    payloads, monkeypatch
):
    """The payload of an event that is too large for a NATS message is put in an object store.

    If an upload succeeds but isn't acknowledged, the retry finds the object and reuses it.
    """
    store = StreamApi.store

    async def unanswered(api, subject, *args):
        answer = await store(api, subject, *args)
        if ".M." in subject:
            raise OutcomeUnknownError("no answer")
        return answer

    with monkeypatch.context() as patch:
        patch.setattr(StreamApi, "store", unanswered)
        with pytest.raises(NatsUnavailableError):
            await payloads.store.put("82AB", _PAYLOAD)
    reference = await payloads.store.put("82AB", _PAYLOAD)
    assert await payloads.chunks() == 1
    assert await payloads.read(reference) == _PAYLOAD


async def test_a_delayed_upload_does_not_overwrite_the_payload_of_its_retry(payloads, monkeypatch):
    """An upload that completes after its own retry fails, and leaves the retry's payload intact.

    The payload of an event that is too large for a NATS message is uploaded to an object store. The
    upload's last message may time out, and then reach NATS after the retry has finished.
    """
    await payloads.store.put("82AA", b"creates the bucket")
    stored = []

    async def retry():
        stored.append(await payloads.store.put("82AB", b"of the retry"))

    _before_request(monkeypatch, payloads.session, 3, retry)
    with pytest.raises(NatsUnavailableError):
        await payloads.store.put("82AB", b"delayed")
    assert await payloads.read(stored[0]) == b"of the retry"


async def test_storing_the_same_payload_twice_is_idempotent(payloads):
    """Uploading a large event to the object store again has an effect only if it has changed."""
    await payloads.store.put("82AB", _PAYLOAD)
    before = await payloads.ask("STREAM.INFO")
    await payloads.store.put("82AB", _PAYLOAD)
    after = await payloads.ask("STREAM.INFO")
    assert before["state"] == after["state"]
    assert await payloads.read(await payloads.store.put("82AB", b"other")) == b"other"
    assert await payloads.chunks() == await payloads.objects() == 1


async def test_a_retry_uploads_a_payload_again_if_the_stored_object_is_old(payloads, monkeypatch):
    """A retry normally reuses the payload that it finds in the object store, but only a recent one.

    A periodic cleanup removes old, unused objects, and could remove this one before the event that
    refers to it is published.
    """
    monkeypatch.setattr("mnc.nats.buckets.large_payloads.REUSED_FOR_S", 0)
    await payloads.store.put("82AB", _PAYLOAD)
    before = await payloads.ask("STREAM.INFO")
    await payloads.store.put("82AB", _PAYLOAD)
    after = await payloads.ask("STREAM.INFO")
    assert after["state"]["first_seq"] > before["state"]["last_seq"]
    assert await payloads.chunks() == await payloads.objects() == 1


async def test_a_deleted_payload_bucket_is_recreated_on_the_next_upload(payloads):
    """Deleting the bucket loses the old payloads, but doesn't prevent storing new ones."""
    await payloads.store.put("82AB", _PAYLOAD)
    await payloads.ask("STREAM.DELETE")
    await payloads.store.put("82AB", _PAYLOAD)
    assert await payloads.objects() == 1


async def test_a_full_payload_bucket_raises_an_error_and_keeps_no_partial_upload(payloads):
    """A payload that doesn't fit leaves no chunks."""
    await payloads.store.put("82AB", b"small")
    info = await payloads.ask("STREAM.INFO")
    config = info["config"]
    await payloads.ask("STREAM.UPDATE", {**config, "max_bytes": 1_000_000})
    with pytest.raises(StreamFullError):
        await payloads.store.put("82AC", _PAYLOAD)
    assert await payloads.chunks() == await payloads.objects() == 1


async def _publish_reference(payloads, *, fence=0):
    large = event(1, payload=_PAYLOAD, stream=payloads.harness.name)
    large = large.replace(short_payload=b'{"_id":{"_data":"82AB"}}')
    referring = with_reference(large, await payloads.store.put(large.message_id, large.payload))
    await payloads.publish(referring, fence=fence)
    return referring


async def test_the_client_resolves_both_inline_payloads_and_object_store_references(payloads):
    """Consumers call the same function for small and large events."""
    referring = await _publish_reference(payloads)
    small = event(2, stream=payloads.harness.name)
    await payloads.publish(small, fence=2)

    async def read(jetstream):
        stream = payloads.harness.name
        subscription = await jetstream.subscribe(f"{stream}.>", ordered_consumer=True)
        messages = [await subscription.next_msg() for _ in (referring, small)]
        return [await mnc_client.read(jetstream, it.data) for it in messages]

    assert await payloads.consume(read) == [_PAYLOAD, small.payload]


async def test_the_client_rejects_a_stored_payload_that_does_not_match_its_reference(payloads):
    """The message of a large event holds the size and SHA-256 of its payload in the object store.

    If the object is overwritten, even with content of the same size, `read` raises an error.
    """
    referring = await _publish_reference(payloads)
    altered = _PAYLOAD.replace(b"a", b"b")
    for other in (b"short", altered):
        await payloads.store.put(referring.message_id, other)

        async def read(jetstream):
            stream = payloads.harness.name
            subscription = await jetstream.subscribe(f"{stream}.>", ordered_consumer=True)
            return await mnc_client.read(jetstream, (await subscription.next_msg()).data)

        with pytest.raises(mnc_client.DamagedPayloadError):
            await payloads.consume(read)


async def _put_in_part(payloads, name):
    """Store a chunk without the object's metadata, as a crash during an upload would."""
    subject = payloads.bucket.chunks_subject(name, "torn")
    await trio.to_thread.run_sync(publish_message, payloads.harness.url, subject, b"chunk")


async def test_cleanup_removes_the_chunks_of_incomplete_uploads(payloads):
    """The chunks are removed once they are old enough. Chunks of complete objects are kept.

    Payloads too large for a NATS message are kept in an object store, from which a periodic cleanup
    removes the unused ones.
    """
    referring = await _publish_reference(payloads)
    await _put_in_part(payloads, "82AB")
    await _put_in_part(payloads, referring.message_id)
    assert await payloads.chunks() == 3
    assert await payloads.sweep(3600) == 0
    await trio.sleep(_PAUSE_S)
    assert await payloads.sweep(_MIN_AGE_S) == 2
    assert await payloads.objects() == await payloads.chunks() == 1


async def test_cleanup_keeps_a_payload_that_is_slightly_older_than_its_message(payloads):
    """The cleanup keeps a payload that was uploaded just before the stream's oldest message.

    Payloads too large for a NATS message are kept in an object store. A periodic cleanup considers
    an object unused if it is older than every message in the stream. But each payload is uploaded
    before its message, so without a margin, the oldest message would lose its payload. The chunks
    of a recent, incomplete upload are kept too.
    """
    await _publish_reference(payloads)
    await _put_in_part(payloads, "82AB")
    assert await payloads.store.sweep() == 0
    assert (await payloads.objects(), await payloads.chunks()) == (1, 2)


async def test_cleanup_keeps_payloads_whose_messages_are_still_in_the_stream(payloads):
    """The cleanup removes only objects that are well older than the stream's oldest message.

    Payloads too large for a NATS message are kept in an object store, from which a periodic cleanup
    removes the unused ones.
    """
    await payloads.store.put("82AB", b"of a message that is gone")
    await trio.sleep(_PAUSE_S)
    await _publish_reference(payloads)
    assert await payloads.sweep(3600) == 0
    assert await payloads.objects() == 2
    assert await payloads.sweep(_MIN_AGE_S) == 1
    assert await payloads.objects() == await payloads.chunks() == 1
    await payloads.harness.purge()
    await trio.sleep(_PAUSE_S)
    assert await payloads.sweep(_MIN_AGE_S) == 1
    assert await payloads.objects() == await payloads.chunks() == 0


async def test_cleanup_keeps_the_payloads_of_messages_with_transformed_subjects(payloads):
    """Any message other than a position marker may refer to a payload, whatever its subject.

    Payloads too large for a NATS message are kept in an object store, from which a periodic cleanup
    removes the unused ones.
    """
    name = payloads.harness.name
    await payloads.harness.amend({"subject_transform": {"src": f"{name}.>", "dest": "moved.>"}})
    fence = await payloads.harness.port.publish(mark_of(reached_at(1, 0)))
    await payloads.store.put("82AB", b"of a message that is gone")
    await trio.sleep(_PAUSE_S)
    await _publish_reference(payloads, fence=fence)
    assert await payloads.sweep(_MIN_AGE_S) == 1
    assert await payloads.objects() == await payloads.chunks() == 1


async def test_cleanup_keeps_payloads_that_key_value_entries_refer_to(payloads):
    """A payload outlives its event while a key-value bucket still has a copy of that event.

    Payloads too large for a NATS message are kept in an object store, from which a periodic cleanup
    removes the unused ones. This payload is removed once the key changes or the bucket is deleted.
    """
    name = payloads.harness.name
    values = StreamApi(payloads.session, stream=f"KV_{name}", timeout_s=5)
    for number, key in ((1, "a"), (2, "b"), (3, "missing")):
        await payloads.store.put(f"82A{number}", _PAYLOAD, key=f"$KV.{name}.{key}")
    config = (await payloads.ask("STREAM.INFO"))["config"]
    await payloads.ask("STREAM.UPDATE", {**config, "max_age": 3600 * 10**9})
    await values.query("STREAM.CREATE", {"name": values.stream, "subjects": [f"$KV.{name}.>"]})
    try:
        for number, key in ((1, "a"), (2, "b"), (9, "b")):
            answer = await values.store(f"$KV.{name}.{key}", b"", {"Nats-Msg-Id": f"82A{number}"})
            assert "error" not in answer
        assert await payloads.sweep(0, has_keys=True) == 2
        assert await payloads.objects() == await payloads.chunks() == 1
        config = (await payloads.ask("STREAM.INFO"))["config"]
        assert config["max_age"] == 0
    finally:
        await values.query("STREAM.DELETE")
    assert await payloads.sweep(0) == 1


@pytest.fixture
async def entries(payloads, monkeypatch):
    """Create a key-value bucket whose entries keep 20 objects, of which a sweep checks 4."""
    monkeypatch.setattr("mnc.nats.buckets.large_payloads._KEPT_PER_SWEEP", 4)
    name = payloads.harness.name
    values = StreamApi(payloads.session, stream=f"KV_{name}")
    await values.query("STREAM.CREATE", {"name": values.stream, "subjects": [f"$KV.{name}.>"]})
    keys = [f"$KV.{name}.{number}" for number in range(20)]
    for number, key in enumerate(keys):
        await payloads.store.put(f"82{number}", b"document", key=key)
        await values.store(key, b"", {"Nats-Msg-Id": f"82{number}"})
    yield values, keys
    await values.query("STREAM.DELETE")


async def test_successive_cleanups_check_the_payloads_of_key_value_entries_a_few_at_a_time(
    payloads, entries, monkeypatch
):
    """Each cleanup checks only a few payloads, yet every unused one is eventually removed.

    Values too large for a key-value bucket are kept in an object store. A periodic cleanup needs
    one request per payload to check whether its key still refers to it.
    """
    values, keys = entries
    await payloads.store.sweep(0)
    with monkeypatch.context() as patch:
        requests = _before_request(patch, payloads.session, 0, None)
        assert await payloads.store.sweep(0) == 0
    assert sum(it.endswith(values.stream) for it in requests) == 4
    assert sum(".INFO.OBJ_" in it for it in requests) == 1
    for key in (keys[0], keys[9], keys[19]):
        await values.store(key, b"small")
    assert sum([await payloads.store.sweep(0) for _ in range(5)]) == 3
    assert await payloads.objects() == await payloads.chunks() == 17


async def test_cleanup_checks_more_payloads_when_more_have_been_written(payloads, entries):
    """After a burst of uploads, a single cleanup removes all the payloads that they replaced.

    Values too large for a key-value bucket are kept in an object store. A periodic cleanup checks a
    limited number of them, and removes those that no key refers to. With a fixed limit, frequent
    updates would fill the object store with unused payloads.
    """
    values, keys = entries
    await payloads.store.sweep(0)
    for number, key in enumerate(keys[::2]):
        await payloads.store.put(f"83{number}", b"new version", key=key)
        await values.store(key, b"", {"Nats-Msg-Id": f"83{number}"})
    await _put_in_part(payloads, "84")
    assert await payloads.store.sweep(0) == 11
    assert await payloads.objects() == await payloads.chunks() == 20


async def test_cleanup_later_removes_chunks_that_it_first_skipped_as_too_recent(payloads):
    """The chunks of an incomplete upload to the object store are removed only once they are old.

    The periodic cleanup must remember the chunks that it skips, because it doesn't list the object
    store again.
    """
    await _publish_reference(payloads)
    await _put_in_part(payloads, "82AB")
    assert await payloads.store.sweep() == 0
    await payloads.harness.purge()
    assert await payloads.store.sweep(0) == 2


async def test_cleanup_does_nothing_if_there_is_no_payload_bucket(payloads):
    """Most streams have no large events, so the cleanup must not create the bucket."""
    assert await payloads.sweep(0) == 0
    assert "error" in await payloads.ask("STREAM.INFO")


async def _listed(payloads):
    """Fetch each object by the name under which nats-py lists it."""

    async def fetch(jetstream):
        store = await jetstream.object_store(payloads.bucket.name)
        return {it.name: (await store.get(it.name)).data for it in await store.list()}

    return await payloads.consume(fetch)


async def test_the_payload_of_a_key_value_entry_is_listed_and_fetched_by_its_message_id(payloads):
    """A value too large for a key-value bucket is stored as an object named after its message id.

    The name matters because the periodic cleanup, also in earlier mnc versions, removes an object
    whose name differs from the entry's message id. If a different payload is uploaded for the same
    id, it can be read through its own reference, but the name still gives the first payload.
    """
    first = await payloads.store.put("82AB", b"first", key="$KV.users.a")
    assert await _listed(payloads) == {"82AB": b"first"}
    assert await payloads.other_store().put("82AB", b"first", key="$KV.users.a") == first
    for store in (payloads.store, payloads.other_store()):
        assert await payloads.read(await store.put("82AB", b"later", key="$KV.users.a")) == b"later"
    assert await _listed(payloads) == {first.object: b"first"}


@pytest.mark.parametrize("frozen_before", [2, 3], ids=["chunk", "meta"])
async def test_a_former_owner_does_not_overwrite_the_payload_of_a_key_value_entry(
    payloads, monkeypatch, frozen_before
):
    """A value that is too large for a key-value bucket is uploaded to an object store.

    An owner freezes during that upload, and the new owner uploads its own version of the same
    event. When the former owner wakes up, its upload must fail.
    """
    await payloads.store.put("82AA", b"creates the bucket")
    stored = []

    async def take_over():
        stored.append(await payloads.other_store().put("82AB", b"successor", key="$KV.users.a"))

    _before_request(monkeypatch, payloads.session, frozen_before, take_over)
    with pytest.raises(NatsUnavailableError):
        await payloads.store.put("82AB", b"stale", key="$KV.users.a")
    assert await payloads.read(stored[0]) == b"successor"
    assert await payloads.chunks() == 2


async def test_cleanup_makes_an_old_releases_payload_readable_under_its_listed_name(
    payloads, entries
):
    """The object store's periodic cleanup repairs the large payloads that an old mnc version wrote.

    Version 5e662fa2 listed an object under its message id but stored it under another name, so
    clients couldn't fetch it by the listed name. The cleanup adds the listed name as an alias, and
    removes the object once no key-value entry refers to it.
    """
    values, keys = entries
    reference = await payloads.store.put("820", b"of 5e662fa2", key=keys[0])
    await payloads.ask("STREAM.PURGE", {"filter": payloads.bucket.meta_subject("820")})
    for _ in range(2):
        await payloads.sweep(0, has_keys=True)
    assert (await _listed(payloads))["820"] == await payloads.read(reference) == b"of 5e662fa2"
    await values.store(keys[0], b"small")
    for _ in range(6):
        await payloads.store.sweep(0)
    assert await payloads.objects() == await payloads.chunks() == 19
