"""Some NATS accounts, such as hosted ones, require a size limit for each stream."""

import pytest
import trio
from tests.support.jetstream import ask_jetstream

from mnc.config import Retention
from mnc.encode.subject import StreamSubjects
from mnc.errors import NatsRefusedError
from mnc.nats.buckets.large_payloads import JetStreamPayloadStore
from mnc.nats.connection.session import NatsSession
from mnc.nats.stream import JetStream

_DEMANDING = """
accounts: {A: {
  jetstream: {max_file: 1GB, max_bytes_required: true}
  users: [{user: mnc, password: mnc}]
}}
no_auth_user: mnc
"""
_SIZE = 64 * 1024 * 1024


class _World:
    def __init__(self, url):
        self.url = url
        self.session = NatsSession([url], name="sizes")

    def stream(self, max_bytes=None):
        return JetStream(
            self.session,
            subjects=StreamSubjects("cs"),
            ack_timeout_s=5,
            retention=Retention(max_bytes=max_bytes),
        )

    def payloads(self, max_bytes=None):
        return JetStreamPayloadStore(
            self.session, stream="cs", ack_timeout_s=5, max_bytes=max_bytes
        )

    async def ask(self, verb, config=None):
        return await trio.to_thread.run_sync(ask_jetstream, self.url, verb, config)

    async def size_of(self, stream):
        return (await self.ask(f"STREAM.INFO.{stream}"))["config"]["max_bytes"]


@pytest.fixture
async def world(start_own_nats, nursery):
    world = _World(start_own_nats(extra_config=_DEMANDING).url)
    await nursery.start(world.session.run)
    with trio.fail_after(10):
        await world.session.wait_connected()
    yield world
    nursery.cancel_scope.cancel()


async def test_the_max_bytes_setting_satisfies_an_account_that_requires_size_limits(world):
    """Some NATS accounts reject streams without `max_bytes`, so setup needs NATS_STREAM_MAX_BYTES.

    The setting applies to both the stream and the object store for large events.
    """
    with pytest.raises(NatsRefusedError, match="set NATS_STREAM_MAX_BYTES"):
        await world.stream().ensure()
    await world.stream(max_bytes=_SIZE).ensure()
    await world.payloads(max_bytes=_SIZE).put("object", b"payload")
    assert await world.size_of("cs") == _SIZE
    assert await world.size_of("OBJ_cs_payloads") == _SIZE


async def test_the_payload_bucket_inherits_the_size_limit_of_an_existing_stream(world):
    """Without NATS_STREAM_MAX_BYTES, the object store for large events copies the stream's limit.

    The NATS account in this test would reject an object store without a size limit.
    """
    config = {"name": "cs", "subjects": ["cs.>"], "max_bytes": _SIZE}
    assert "error" not in await world.ask("STREAM.CREATE.cs", config)
    await world.payloads().put("object", b"payload")
    assert await world.size_of("OBJ_cs_payloads") == _SIZE
