"""`mnc` doesn't change a size limit while NATS is still adding a replica.

A stream waits for its own new replicas. Its payload bucket (the object store for oversized events)
shares storage with the stream, so the bucket also waits for the stream's replicas.
"""

import pytest
import trio
from tests.fakes.stream_info import info_with
from tests.fakes.virtual_time import virtual_time

from mnc.errors import NatsUnavailableError
from mnc.nats.setup.shared_storage import SharedStorage

_LIMIT_BYTES = 2**20


class _Stream:
    """A stream whose second replica is pending until `assigned_at`."""

    def __init__(self, name, *, assigned_at=0.0, max_bytes=_LIMIT_BYTES):
        self.stream = name
        self.updated_at = None
        self._config = {"name": name, "max_bytes": max_bytes}
        self._assigned_at = assigned_at

    async def info(self):
        cluster = {"name": "c", "leader": "a"}
        if trio.current_time() < self._assigned_at:
            cluster["desired"] = {"replicas": [{"name": "a"}, {"name": "b"}]}
        return info_with(self._config, cluster=cluster)

    async def update(self, config):
        self.updated_at = trio.current_time()
        return info_with(config.fields)


async def _raise_limit(fit, stream):
    found = await stream.info()
    await fit(found.config.with_fields(max_bytes=2 * _LIMIT_BYTES), found)


@pytest.mark.parametrize(("stream_at", "bucket_at"), [(2, 0), (0, 2), (1, 2)])
@virtual_time
async def test_resizing_the_payload_bucket_waits_for_pending_replicas_of_bucket_and_stream(
    stream_at, bucket_at
):
    """`mnc` doesn't change a size limit while NATS is still adding a replica.

    The new replica could reserve more storage than its server has. The payload bucket (the object
    store for oversized events) shares storage with the event stream, so mnc waits for both.
    """
    stream, bucket = _Stream("cs", assigned_at=stream_at), _Stream("OBJ", assigned_at=bucket_at)
    await _raise_limit(SharedStorage(stream=stream, bucket=bucket).fit_bucket, bucket)
    assert 2 <= bucket.updated_at < 2.5


@virtual_time
async def test_resizing_a_stream_fails_if_a_new_replica_stays_pending():
    """`mnc` doesn't change a stream's size limit while NATS is still adding a replica.

    If the replica isn't added within a few seconds, mnc raises an error and leaves the limit as is.
    """
    stream = _Stream("cs", assigned_at=3600)
    with pytest.raises(NatsUnavailableError, match="waiting for its new replicas"):
        await _raise_limit(SharedStorage(stream=stream, bucket=_Stream("OBJ")).fit_stream, stream)
    assert stream.updated_at is None


@virtual_time
async def test_resizing_the_payload_bucket_does_not_wait_for_replicas_of_an_unlimited_stream():
    """`mnc` resizes the object store for large payloads while the event stream gains a replica.

    Normally mnc would wait, because the two share their reserved storage. But a stream without a
    size limit reserves nothing.
    """
    stream, bucket = _Stream("cs", assigned_at=3600, max_bytes=-1), _Stream("OBJ")
    await _raise_limit(SharedStorage(stream=stream, bucket=bucket).fit_bucket, bucket)
    assert bucket.updated_at == 0
