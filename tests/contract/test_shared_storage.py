"""A stream and its payload bucket share the storage if it can't hold the size limit twice."""

from contextlib import asynccontextmanager, suppress
from functools import partial

import pytest
import trio
from tests.support.nats_cluster import NODES, NatsCluster
from tests.support.servers import OLD_SERVERS
from tests.support.soak import variants

from mnc.config import Retention
from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsUnavailableError, StreamFullError
from mnc.nats.buckets.large_payloads import JetStreamPayloadStore
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.setup.retention_keeper import RetentionKeeper
from mnc.nats.setup.shared_storage import storage_of
from mnc.nats.stream import JetStream

_MIB = 2**20
_PAYLOAD = b"x" * _MIB

_VOLUME = "jetstream: {max_file_store: 20MB}"
_ACCOUNT = """
accounts: {A: {
  jetstream: {max_file: 20MB, max_bytes_required: true}
  users: [{user: mnc, password: mnc}]
}}
no_auth_user: mnc
"""


class _World:
    def __init__(self, session):
        self.session = session
        self.stream = StreamApi(session, stream="cs")
        self.bucket = StreamApi(session, stream="OBJ_cs_payloads")
        self.store = None
        self.stored = 0

    async def start(self, limit_mib, **retention):
        """Apply the settings as a starting instance does; return its warnings."""
        wanted = Retention(max_bytes=limit_mib and limit_mib * _MIB, **retention)
        stream = JetStream(
            self.session,
            subjects=StreamSubjects("cs"),
            ack_timeout_s=5,
            retention=wanted,
            has_payloads=True,
        )
        await stream.ensure()
        bucket = RetentionKeeper(self.bucket, storage_of(self.stream).fit_bucket)
        await bucket.apply(wanted)
        self.store = JetStreamPayloadStore(self.session, stream="cs", max_bytes=wanted.max_bytes)
        return [*stream.retention.warnings, *bucket.warnings]

    async def put(self, count):
        wanted = self.stored + count
        with trio.fail_after(60):
            while self.stored < wanted:
                with suppress(NatsUnavailableError):  # new replicas elect a leader
                    await self.store.put(f"82{self.stored}", _PAYLOAD)
                    self.stored += 1

    async def limits_mib(self):
        infos = [await it.info() for it in (self.stream, self.bucket)]
        return [it.config.max_bytes / _MIB for it in infos]


@asynccontextmanager
async def _connected(server):
    session = NatsSession(server.url.split(","), name="storage")
    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        await session.wait_connected()
        yield _World(session)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("config", "version"),
    [
        pytest.param(_VOLUME, None, id="volume"),
        pytest.param(_ACCOUNT, None, id="account"),
        pytest.param(_VOLUME, OLD_SERVERS[0], id="old", marks=pytest.mark.slow),
    ],
)
async def test_the_payload_bucket_uses_unreserved_storage_before_shrinking_the_streams_limit(
    start_own_nats, config, version
):
    """The bucket first grows into free storage, and only then takes over part of the stream's.

    The payload bucket is the object store for large events. If NATS can't reserve the full size
    limit for both the stream and the bucket, mnc divides the storage between them.
    """
    async with _connected(start_own_nats(extra_config=config, version=version)) as world:
        await world.start(14)
        await world.put(4)
        assert (await world.limits_mib())[0] == 14
        with pytest.raises(StreamFullError):
            await world.put(20)
        assert world.stored == 13
        assert 14 < sum(await world.limits_mib()) <= 20
        assert await world.start(14, max_age_s=3600) == []


@pytest.mark.parametrize("limit_mib", [20, None])
async def test_the_stream_and_its_payload_bucket_can_share_a_limit_as_large_as_the_volume(
    start_own_nats, limit_mib
):
    """Large events can be stored even if NATS_STREAM_MAX_BYTES equals the server's whole storage.

    The payload bucket is the object store for large events. If NATS can't reserve the full size
    limit for both the stream and the bucket, mnc divides the storage between them. This still works
    after the setting is removed, or the stream is recreated.
    """
    async with _connected(start_own_nats(extra_config=_VOLUME)) as world:
        await world.start(20)
        await world.start(limit_mib)
        await world.put(5)
        assert sum(await world.limits_mib()) == 20
        await world.stream.ask("STREAM.DELETE")
        assert await world.start(20) == []
        assert sum(await world.limits_mib()) == 20


async def test_the_payload_bucket_does_not_take_storage_that_events_already_occupy(start_own_nats):
    """The stream's size limit is never lowered below its current size to make room for the bucket.

    The payload bucket is the object store for large events. If NATS can't reserve the full size
    limit for both the stream and the bucket, mnc divides the storage between them. Too low a limit
    would delete events on old NATS versions, and stall publishing on new ones.
    """
    async with _connected(start_own_nats(extra_config=_VOLUME)) as world:
        await world.start(20)
        for number in range(28):
            await world.stream.store(f"cs.users.insert.{number}", _PAYLOAD[: _MIB // 2])
        with pytest.raises(StreamFullError):
            await world.put(10)
        assert world.stored >= 3
        assert (await world.limits_mib())[0] > 15


@pytest.mark.parametrize(("before_mib", "after_mib"), [(None, 14), (8, 14), (8, 20), (20, 8)])
async def test_the_size_limit_can_be_changed_after_the_payload_bucket_was_created(
    start_own_nats, before_mib, after_mib
):
    """Setting, raising or lowering NATS_STREAM_MAX_BYTES causes no warning, and uploads still work.

    The payload bucket is the object store for large events. After the change, the size limits of
    the stream and the bucket are each at most the new value, and together at least that value.
    """
    async with _connected(start_own_nats(extra_config=_VOLUME)) as world:
        await world.start(before_mib)
        await world.put(2)
        assert await world.start(after_mib) == []
        await world.put(2)
        limits = await world.limits_mib()
        assert 0 < min(limits) <= max(limits) <= after_mib <= sum(limits)


async def test_a_size_limit_larger_than_the_storage_causes_a_warning_and_is_not_applied(
    start_own_nats,
):
    """If NATS can't reserve a new NATS_STREAM_MAX_BYTES, the stream keeps its previous limit.

    The object store for large events also keeps accepting payloads.
    """
    async with _connected(start_own_nats(extra_config=_VOLUME)) as world:
        await world.start(10)
        await world.put(1)
        (warning, *_) = await world.start(21)
        assert "insufficient storage" in warning.message
        assert (await world.limits_mib())[0] == 10
        await world.put(5)


async def test_a_stream_created_by_an_operator_is_not_shrunk_for_the_payload_bucket(start_own_nats):
    """The payload bucket, the object store for large events, gets only the storage that is left.

    mnc may lower the size limit of its own stream to make room, but not a limit that an operator
    set.
    """
    async with _connected(start_own_nats(extra_config=_ACCOUNT)) as world:
        declared = {"name": "cs", "subjects": ["cs.>"], "max_bytes": 18 * _MIB}
        await world.stream.ask("STREAM.CREATE", declared)
        await world.start(None)
        with pytest.raises(StreamFullError):
            await world.put(2)
        assert world.stored == 1
        assert (await world.limits_mib())[0] == 18


async def _start_cluster(start_own_nats):
    def start(*args, extra_config, **options):
        return start_own_nats(*args, extra_config=f"{extra_config}\n{_VOLUME}", **options)

    return await trio.to_thread.run_sync(NatsCluster, start)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [3, *variants(1)])
async def test_a_replicated_stream_shares_its_storage_with_the_payload_bucket(
    start_own_nats, replicas
):
    """With three replicas on three servers, every server must hold both the stream and the bucket.

    The payload bucket is the object store for large events. If NATS can't reserve the full size
    limit for both the stream and the bucket, mnc divides the storage between them. This also works
    if the stream starts with one replica and is scaled up later.
    """
    async with _connected(await _start_cluster(start_own_nats)) as world:
        await world.start(20, replicas=replicas)
        await world.put(3)
        assert await world.start(20, replicas=3) == []
        await world.put(5)
        assert sum(await world.limits_mib()) == 20


@pytest.mark.slow
async def test_the_payload_bucket_can_grow_while_replicas_are_being_added(
    start_own_nats, monkeypatch
):
    """The payload bucket reaches three replicas even if mnc raises its size limit while it scales.

    The payload bucket is the object store for large events. To grow it, mnc tries several limits
    until NATS accepts one. NATS creates a new replica with the last limit requested, even a
    rejected one, and that replica's server then rejects all later updates for lack of storage. So
    mnc must wait until the replicas exist before it tries any limit.
    """
    cluster = await _start_cluster(start_own_nats)
    update = StreamApi.update

    async def reject_late(api, config):
        try:
            return await update(api, config)
        except StreamFullError:
            if config.max_bytes < 20 * _MIB:  # the meta leader itself rejects the full limit
                await trio.sleep(1)  # so that the replicas are created before the next attempt
            raise

    async with _connected(cluster) as world:
        await world.start(20, replicas=3)
        await world.put(1)
        bucket = world.bucket
        for home in NODES[:2]:  # the meta leader would reject the limit in time
            await trio.to_thread.run_sync(cluster.lead, bucket.stream, home)
            await trio.to_thread.run_sync(partial(cluster.scale, bucket.stream, replicas=1))
            await trio.sleep(2)  # until the servers have reported the free room
            config = (await bucket.info()).config
            found = await bucket.update(config.with_fields(num_replicas=3))
            with monkeypatch.context() as patch:
                patch.setattr(StreamApi, "update", reject_late)
                await storage_of(world.stream).fit_bucket(
                    found.config, found, added_bytes=config.max_bytes
                )
            await trio.to_thread.run_sync(cluster.wait_replicated, bucket.stream)
            assert sum(await world.limits_mib()) == 20
