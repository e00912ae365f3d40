"""The key-value bucket driver on real servers, fed with events that the tests publish."""

import shutil
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest
import trio
from tests.contract.conftest import OLD
from tests.fakes.values import token
from tests.support.jetstream import ask_jetstream, change_stream, read_messages
from tests.support.nats_reader import request
from tests.support.waiting import wait_until

from mnc.errors import NatsRefusedError, NatsUnavailableError, StreamFullError
from mnc.nats.buckets.kv_bucket import KvBucket
from mnc.nats.config.bucket_config import WantedBucket
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.markers.marker_format import MarkerContent
from mnc.position.model import BucketGeneration, Marker, Position

_WANTED = WantedBucket(name="users", collection="users", namespace="shop.users", stream="cs")
_DELETED = {"KV-Operation": "DEL"}

_ON_ALL = pytest.mark.parametrize("version", [None, *OLD])

_FORM = BucketGeneration("settings", 0, "first")


class _Server:
    """A server with a stream of events, and the bucket that copies them."""

    def __init__(self, server, session):
        self.url = server.url
        self.session = session
        self.bucket = KvBucket(session, _WANTED)
        self._api = StreamApi(session, stream="cs", timeout_s=5)

    async def publish(self, operation, *keys, payload=b'{"_id":1}'):
        """Store an event for each key, as `mnc` does with NATS_PAYLOAD=document."""
        for key in keys:
            is_gone = operation not in {"insert", "update", "read"}
            headers = {**(_DELETED if is_gone else {}), "ce-id": "8265E1CA480000000B2B022C0100"}
            stored = b"" if is_gone else payload
            answer = await self._api.store(f"cs.users.{operation}.{key}", stored, headers)
            assert "error" not in answer, answer

    async def mark(self, generation):
        """Store the collection's marker, as its owner does when it starts."""
        marker = Marker(position=Position(token=token(1)), generation=generation)
        await self._api.store("cs_position.users", MarkerContent(marker).encode())

    async def wait_copied(self, seq):
        while await self.bucket.last_copied() < seq:  # noqa: ASYNC110 - it is on a server
            await trio.sleep(0.05)

    def messages(self):
        """Return each message's key, with its TTL, or else its KV operation if it has one."""
        return [
            (
                message.subject.removeprefix("$KV.users."),
                message.headers.get("Nats-TTL") or message.headers.get("KV-Operation", ""),
            )
            for message in read_messages(self.url, "KV_users")
        ]

    async def wait_for(self, expected):
        found = {}
        with trio.move_on_after(20):
            while found != expected:
                found = dict(await trio.to_thread.run_sync(self.messages))
                await trio.sleep(0.05)
        assert found == expected


async def _connect(server, nursery):
    session = NatsSession([server.url], name="contract")
    await nursery.start(session.run)
    await session.wait_connected()
    return _Server(server, session)


async def _ask(server, verb, **body):
    answer = await trio.to_thread.run_sync(ask_jetstream, server.url, verb, body or None)
    assert "error" not in answer, answer
    return answer


async def _create_stream(server):
    config = {"name": "cs", "subjects": ["cs.*.*.*", "cs_position.*"], "duplicate_window": 10**8}
    await _ask(server, "STREAM.CREATE.cs", **config)


async def _begin(server, nursery):
    await _create_stream(server)
    return await _connect(server, nursery)


@_ON_ALL
async def test_keys_written_before_a_collection_drop_are_purged_from_the_bucket(
    version, start_own_nats, nursery
):
    """When a collection is dropped, its documents are removed from its NATS key-value bucket.

    The purge includes each key's history, but spares keys that were reinserted afterwards.
    """
    it = await _begin(server := start_own_nats(version=version), nursery)
    await it.publish("insert", "early")
    assert await it.bucket.ensure(_FORM)
    assert not await it.bucket.ensure(_FORM)  # a repeated call must not copy the events again
    change_stream(server.url, "KV_users", max_msgs_per_subject=3)
    await it.publish("insert", 1, 2, 3)
    await it.publish("update", 1, 2, 3)
    await it.publish("delete", 3)
    await it.publish("drop", "all")
    await it.publish("insert", 2)
    await it.wait_copied(10)
    found = await it.bucket.boundaries()
    assert found.copied == await it.bucket.last_boundary() == 9
    assert found.is_complete
    await it.bucket.remove_before(found.oldest)
    await it.wait_for({"early": "PURGE", "1": "PURGE", "2": "", "3": "DEL", "=gone": "DEL"})
    assert [key for key, _ in it.messages()].count("1") == 1


@_ON_ALL
async def test_a_watcher_of_two_keys_misses_nothing_when_one_is_removed(
    version, start_own_nats, nursery
):
    """`mnc` removes one key from a key-value bucket while a consumer has yet to read another key.

    Before nats-server 2.15.1, removing the key with a `Nats-Rollup` header would make a consumer of
    both keys skip the unread one.
    """
    it = await _begin(server := start_own_nats(version=version), nursery)
    await it.bucket.ensure(_FORM)
    config = {"durable_name": "watcher", "filter_subjects": ["$KV.users.1", "$KV.users.2"]}
    await _ask(server, "CONSUMER.CREATE.KV_users.watcher", stream_name="KV_users", config=config)
    for operation, key in (("insert", 1), ("drop", "all"), ("insert", 2)):
        await it.publish(operation, key)
    await it.wait_copied(3)
    assert await it.bucket.remove_before((await it.bucket.boundaries()).oldest) == 1
    assert request(server.url, "$JS.API.CONSUMER.MSG.NEXT.KV_users.watcher", b"1") == b'{"_id":1}'


async def test_tombstones_never_expire_even_in_a_bucket_that_allows_ttls(start_own_nats, nursery):
    """After a crash, nats-server would take a deleted key's old value for the current one."""
    it = await _begin(server := start_own_nats(), nursery)
    await it.bucket.ensure(_FORM)
    change_stream(server.url, "KV_users", allow_msg_ttl=True)  # as earlier releases have
    await it.publish("insert", "deleted", "dropped")
    await it.publish("delete", "deleted")
    await it.publish("drop", "all")
    await it.wait_copied(4)
    await it.bucket.ensure(_FORM)
    await it.bucket.remove_before((await it.bucket.boundaries()).oldest)
    await it.wait_for({"deleted": "DEL", "dropped": "PURGE", "=gone": "DEL"})


@_ON_ALL
async def test_a_bucket_follows_its_source_stream_after_that_stream_is_recreated(
    version, start_own_nats, nursery
):
    """A key-value bucket keeps receiving events after mnc's stream is deleted and recreated.

    nats-server fills the key-value bucket by copying events from the stream. Without mnc's help,
    the server would wait until the new stream reached the old sequence number.
    """
    it = await _begin(server := start_own_nats(version=version), nursery)
    await it.bucket.ensure(_FORM)
    await it.publish("insert", *range(5))
    await it.wait_for({str(number): "" for number in range(5)})
    await _ask(server, "STREAM.DELETE.cs")
    await _create_stream(server)
    assert await it.bucket.ensure(_FORM)
    assert not (await it.bucket.boundaries()).is_complete
    assert await it.bucket.last_copied() == 0
    await it.publish("delete", 0)
    await it.publish("update", 1, 5)
    expected = {"0": "DEL", **{str(number): "" for number in range(1, 6)}}
    await it.wait_for(expected)


async def test_a_bucket_follows_its_source_stream_again_after_that_stream_lost_messages(
    start_own_nats, nursery
):
    """After the stream is restored from a backup, its key-value bucket receives new events again.

    nats-server fills the key-value bucket by copying events from the stream. A restored stream
    reuses sequence numbers, which the server skips as already copied, so the bucket is also marked
    as incomplete.
    """
    it = await _begin(server := start_own_nats(), nursery)
    await it.publish("insert", 1)
    server.stop()
    [folder] = server.data_dir.glob("jetstream/*/streams/cs")
    backup = shutil.copytree(folder, server.data_dir / "backup")
    server = start_own_nats(server.data_dir, port=server.port)
    it = await _connect(server, nursery)
    await it.bucket.ensure(_FORM)
    await it.publish("insert", 2, 3)
    await it.wait_for({"1": "", "2": "", "3": ""})
    server.stop()
    shutil.rmtree(folder)
    shutil.move(backup, folder)
    server = start_own_nats(server.data_dir, port=server.port)
    it = await _connect(server, nursery)
    await it.publish("insert", 4, 5)
    assert await it.bucket.ensure(_FORM)
    await it.publish("insert", 6)
    await it.wait_for({"1": "", "2": "", "3": "", "6": ""})
    assert not (await it.bucket.boundaries()).is_complete


async def test_a_changed_bucket_source_is_a_conflict_unless_the_server_has_restarted(
    start_own_nats, nursery
):
    """`mnc` finds that its key-value bucket is now configured to copy from a different stream.

    If mnc has stayed connected, it assumes that another connector took the bucket, and raises an
    error. After a NATS restart, the cause may be a restored backup, so mnc repairs the
    configuration.
    """
    it = await _begin(server := start_own_nats(), nursery)
    await it.bucket.ensure(_FORM)
    change_stream(server.url, "KV_users", sources=[{"name": "earlier"}])
    with pytest.raises(NatsRefusedError, match="another connector"):
        await it.bucket.ensure(_FORM)
    server.stop()
    start_own_nats(server.data_dir, port=server.port)
    while it.bucket.is_checked:  # noqa: ASYNC110 - until it has connected again
        await trio.sleep(0.05)
    await it.bucket.ensure(_FORM)
    await it.publish("insert", 1)
    await it.wait_for({"1": ""})


async def test_a_full_bucket_is_reported(start_own_nats, nursery):
    """Checking a key-value bucket that has reached its `max_bytes` raises `StreamFullError`.

    nats-server itself reports no error: it just stops copying events into the bucket.
    """
    it = await _begin(server := start_own_nats(), nursery)
    await it.bucket.ensure(_FORM)
    change_stream(server.url, "KV_users", max_bytes=5000)
    await it.publish("insert", *range(20))

    async def ensure_until_full():
        while True:
            await it.bucket.ensure(_FORM)
            await trio.sleep(0.2)

    with pytest.raises(StreamFullError, match="the bucket users is full"):
        await ensure_until_full()


async def test_a_full_bucket_still_reports_the_last_event_that_it_copied(start_own_nats, nursery):
    """A full key-value bucket stops copying events from the stream, but shows how far it got.

    After a restart, mnc uses that sequence number to detect whether events expired from the stream
    before they were copied.
    """
    it = await _begin(server := start_own_nats(), nursery)
    await it.bucket.ensure(_FORM)
    change_stream(server.url, "KV_users", max_bytes=5000)
    await it.publish("insert", 1, 2)
    await it.publish("delete", 1)
    await it.wait_copied(3)
    await it.publish("insert", 3, payload=b"x" * 5000)
    await it.publish("delete", 2)
    assert await it.bucket.last_copied() == 3


async def test_a_former_owner_cannot_rebuild_the_bucket_with_outdated_settings(
    start_own_nats, nursery
):
    """A collection's new owner has rebuilt its key-value bucket, and the old owner can't undo that.

    A rebuild with the old settings would restore old versions of documents, with fields that the
    new settings hide.
    """
    it = await _begin(server := start_own_nats(), nursery)
    await it.mark(_FORM)
    await it.bucket.ensure(_FORM, has_markers=True)
    await it.mark(current := BucketGeneration("other settings", 1, "second"))
    successor = KvBucket(it.session, _WANTED)
    await successor.ensure(current, has_markers=True)
    with pytest.raises(NatsUnavailableError, match="may have taken over"):
        await it.bucket.ensure(_FORM, has_markers=True)
    assert (await _ask(server, "STREAM.INFO.KV_users"))["config"]["metadata"][
        "mnc.form"
    ] == "second"


async def test_a_former_owner_does_not_point_a_moved_bucket_back_at_the_old_stream(
    start_own_nats, nursery
):
    """A collection's new owner has switched its key-value bucket to copy from another stream.

    The former owner then reconnects, as after a long freeze. It must fail rather than switch the
    bucket back.
    """
    it = await _begin(server := start_own_nats(), nursery)
    await it.bucket.ensure(_FORM)
    await _ask(server, "STREAM.CREATE.moved", name="moved", subjects=["moved.>"])
    await KvBucket(it.session, replace(_WANTED, stream="moved")).ensure(_FORM)
    server.stop()
    start_own_nats(server.data_dir, port=server.port)
    while it.bucket.is_checked:  # noqa: ASYNC110 - until it has connected again
        await trio.sleep(0.05)
    with pytest.raises(NatsRefusedError, match="another connector"):
        await it.bucket.ensure(_FORM)


async def test_a_purge_planned_before_a_bucket_was_recreated_removes_no_keys(
    start_own_nats, nursery
):
    """After a collection drop, mnc purges its key-value bucket up to the drop's sequence number.

    If an operator recreates the bucket just before the purge, the purge must fail: lower sequence
    numbers now belong to documents that exist.
    """
    it = await _begin(server := start_own_nats(), nursery)
    await it.bucket.ensure(_FORM)
    await it.publish("insert", 1, 2)
    await it.publish("drop", "all")
    await it.wait_copied(3)
    boundary = (await it.bucket.boundaries()).oldest
    await _ask(server, "STREAM.DELETE.KV_users")
    await _ask(server, "STREAM.CREATE.KV_users", name="KV_users", subjects=["$KV.users.>"])
    await KvBucket(it.session, _WANTED).ensure(BucketGeneration("settings", 3, "second"))
    await it.publish("insert", 3, 4)
    await it.wait_copied(5)
    with pytest.raises(NatsUnavailableError):
        await it.bucket.remove_before(boundary)
    await it.wait_for({"3": "", "4": ""})


@_ON_ALL
async def test_a_recreated_bucket_is_reconciled_and_skips_no_sequence_numbers(
    version, start_own_nats, nursery
):
    """Its events may have expired, and a mirror would visit each skipped number."""
    it = await _begin(server := start_own_nats(version=version), nursery)
    await it.publish("insert", "ada", "bob")
    await it.bucket.ensure(_FORM)
    await it.wait_copied(2)
    await _ask(server, "STREAM.DELETE.KV_users")
    await KvBucket(it.session, _WANTED).ensure(_FORM)  # as another instance would
    await it.wait_copied(2)
    assert await it.bucket.ensure(_FORM)
    assert not await it.bucket.ensure(_FORM)
    assert (await _ask(server, "STREAM.INFO.KV_users"))["state"]["first_seq"] == 1


@_ON_ALL
@pytest.mark.parametrize("later", [(), ("cy",)])
async def test_a_purge_is_noticed_and_leaves_no_value_in_the_files_but_a_compaction_is_not(
    version, later, start_own_nats, nursery
):
    it = await _begin(server := start_own_nats(version=version), nursery)
    await it.publish("snapshotBegin", "all")
    await it.publish("read", "ada", "bob", payload=b"the secret")
    await it.publish("snapshotEnd", "all")
    await it.publish("update", "ada")
    await it.bucket.ensure(_FORM)
    await it.wait_copied(5)
    await it.bucket.ensure(_FORM)
    for key in ("=begin", "=end"):
        await _ask(server, "STREAM.PURGE.KV_users", filter=f"$KV.users.{key}")
    assert not await it.bucket.ensure(_FORM)
    assert not await it.bucket.is_purged(4)

    def has_secret():
        (folder,) = server.data_dir.glob("jetstream/*/streams/KV_users")
        with suppress(FileNotFoundError):  # the server is still deleting
            return any(b"the secret" in it.read_bytes() for it in folder.rglob("*") if it.is_file())
        return True

    await trio.to_thread.run_sync(partial(wait_until, has_secret, what="the value on disk"))
    await _ask(server, "STREAM.PURGE.KV_users")
    await it.publish("insert", *later)
    await it.wait_for(dict.fromkeys(later, ""))
    assert await it.bucket.ensure(_FORM)
    assert await it.bucket.is_purged(4)
    await trio.to_thread.run_sync(partial(wait_until, lambda: not has_secret(), what="the erasure"))
