"""What only real streams have: an operator's settings, and other people's messages."""

import json

import pytest
from structlog.testing import capture_logs
from tests.contract.batches import batch_of, marker_of
from tests.contract.streams import JetStreamHarness

from mnc.errors import (
    CheckpointUnavailableError,
    NatsRefusedError,
    PayloadTooLargeError,
    SourceUnavailableError,
    StreamChangedError,
    StreamMissingError,
)


async def _create(jetstream, **settings):
    config = {"name": jetstream.name, "subjects": [f"{jetstream.name}.>"], **settings}
    assert "error" not in await jetstream.ask("STREAM.CREATE", config)


async def _config(jetstream):
    return (await jetstream.ask("STREAM.INFO"))["config"]


async def test_an_operators_stream_keeps_its_settings(jetstream):
    """`ensure` adds only what batches need, and says so once, in case the name is a mistake."""
    chosen = {"max_age": 3600 * 10**9, "max_bytes": 10**9, "description": "ours", "discard": "old"}
    await _create(jetstream, **chosen)
    before = await _config(jetstream)
    with capture_logs() as logs:
        await jetstream.port.ensure()
        await jetstream.port.ensure()
    (told,) = (line for line in logs if line["event"] == "stream.subjects_added")
    assert f"{jetstream.name}_position.*" in told["reason"]
    assert "NATS_STREAM_NAME" in told["remedy"]
    after = await _config(jetstream)
    changed = {name for name in {*before, *after} if before.get(name) != after.get(name)}
    assert changed <= {
        "subjects", "allow_atomic", "allow_rollup_hdrs", "allow_msg_ttl", "metadata",
    }  # fmt: skip
    added = [f"{jetstream.name}_position.*", f"{jetstream.name}_deadletter.*"]
    assert after["subjects"] == [f"{jetstream.name}.>", *added]
    await jetstream.port.publish(batch_of(jetstream, 1))


@pytest.mark.parametrize(
    ("failures", "is_asked"),
    [
        ([], False),
        ([SourceUnavailableError("away"), CheckpointUnavailableError("away")], False),
        ([SourceUnavailableError("away"), StreamMissingError("deleted")], True),
        ([PayloadTooLargeError("large")], True),
    ],
)
async def test_an_unchanged_stream_costs_no_request(jetstream, failures, is_asked):
    """Only after a failure of the stream, `prepare` checks it again."""
    await jetstream.port.prepare([])
    await jetstream.delete()
    await jetstream.port.prepare(failures)
    assert ("error" not in await jetstream.ask("STREAM.INFO")) == is_asked


async def test_batches_that_were_switched_off_come_back(in_memory):
    await in_memory.port.ensure()
    await in_memory.amend({"allow_atomic": False})
    with pytest.raises(StreamChangedError) as caught:
        await in_memory.port.publish(batch_of(in_memory, *range(1, 100)))
    assert caught.value.code == 10174
    assert await in_memory.stored() == []
    await in_memory.port.prepare([caught.value])
    await in_memory.port.publish(batch_of(in_memory, *range(1, 100)))


async def test_subjects_of_another_stream_are_refused(jetstream):
    """The error says how to solve the conflict."""
    rival = JetStreamHarness(jetstream.port, url=jetstream.url, name=f"{jetstream.name}_rival")
    config = {"name": rival.name, "subjects": [f"{jetstream.name}_position.*"]}
    assert "error" not in await rival.ask("STREAM.CREATE", config)
    try:
        with pytest.raises(NatsRefusedError) as caught:
            await jetstream.port.ensure()
    finally:
        await rival.delete()
    assert "remove the subjects from the other stream" in caught.value.remedy


@pytest.mark.parametrize("setting", [{"no_ack": True}, {"deny_purge": True}], ids=str)
async def test_a_stream_that_would_lose_events_is_refused(jetstream, setting):
    """Its settings aren't changed."""
    await _create(jetstream, **setting)
    before = await _config(jetstream)
    with pytest.raises(NatsRefusedError):
        await jetstream.port.ensure()
    assert await _config(jetstream) == before


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"hello",
        b"{}",
        b"[]",
        b"1",
        b'{"token":"8","epoch":0}',
        b'{"token":1,"epoch":0}',
    ],
)
async def test_a_foreign_marker_is_refused(jetstream, nats_session, payload):
    await jetstream.port.ensure()
    subject = f"{jetstream.name}_position.users"

    await nats_session.call(lambda client: client.jetstream().publish(subject, payload))
    with pytest.raises(NatsRefusedError) as caught:
        await jetstream.port.read_position("users")
    assert subject in str(caught.value)


async def test_a_markers_payload_is_json_that_others_can_read(jetstream):
    """Its fields are documented."""
    await jetstream.port.ensure()
    batch = batch_of(jetstream, 5)
    await jetstream.port.publish(batch)
    (payload,) = [stored.payload for stored in await jetstream.stored() if not stored.message_id]
    assert json.loads(payload) == {
        "token": batch.marker.position.token.data,
        "clusterTime": {"t": 1_700_000_000, "i": 5},
        "epoch": 0,
        "previous": -1,
    }


async def test_a_forgotten_marker_is_noticed_after_it_was_replaced(jetstream):
    """Or a lane that starts again would hide from quiet ones what the stream has lost."""
    port = jetstream.port
    await port.ensure()
    await port.publish(batch_of(jetstream, 1))
    await port._api.ask("STREAM.PURGE")
    assert await port.read_position("users") is None
    await port.publish(batch_of(jetstream, 2))
    assert [await port.has_lost_markers() for _ in range(2)] == [True, False]


async def test_the_marker_of_a_closed_writer_may_disappear(jetstream):
    """A released collection's marker expires, which must not make every lane check its own."""
    port = jetstream.port
    await port.ensure()
    await port.publish(batch_of(jetstream, 1, collection="movies"))
    await port.publish(batch_of(jetstream, 1))
    port.open("users").close()
    await jetstream.ask("STREAM.PURGE", {"filter": marker_of(jetstream)})
    assert not await port.has_lost_markers()
    await jetstream.purge()
    assert await port.has_lost_markers()
