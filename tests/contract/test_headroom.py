"""Close to an account's storage limit, a stream with one replica gets no atomic batches."""

from collections import Counter
from dataclasses import replace

import pytest
import trio
from tests.contract.batches import batch_of, mark_of, numbered, numbers_of, reached_at
from tests.contract.streams import JetStreamHarness
from tests.support.jetstream import read_messages
from tests.support.servers import login

from mnc.encode.dead_letter import dead_letter
from mnc.encode.subject import StreamSubjects, dead_letter_subject
from mnc.errors import BatchRefusedError, FenceLostError, NatsRefusedError, PartialWriteError

pytestmark = pytest.mark.usefixtures("deadline")

_ACCOUNT = """
accounts: {{A: {{jetstream: {{max_file: {limit}}}, users: [
  {{user: operator, password: operator}}
  {{user: mnc, password: mnc, permissions: {{publish: {{deny: ["$JS.API.INFO"]}}}}}}
]}}}}
no_auth_user: operator
"""


@pytest.fixture
def limited(start_own_nats, connect):
    """Provide a driver whose stream has a maximum age, and so normally gets atomic batches."""

    async def make(limit="1MB", user="operator", **config):
        server = start_own_nats(extra_config=_ACCOUNT.format(limit=limit))
        port = await connect(login(server.url, user), "cs")
        harness = JetStreamHarness(port, url=server.url, name="cs")
        config = {"subjects": StreamSubjects("cs").stored, "max_age": 3600 * 10**9, **config}
        assert "error" not in await harness.ask("STREAM.CREATE", {"name": "cs", **config})
        await port.ensure()
        await port.read_position("users")
        return harness

    return make


async def _headers(harness):
    return [it.headers for it in await trio.to_thread.run_sync(read_messages, harness.url, "cs")]


@pytest.mark.parametrize(
    ("limit", "user", "is_atomic"),
    [("1MB", "operator", False), ("100MB", "operator", True), ("1MB", "mnc", True)],
    ids=["little room", "enough room", "the limit can't be read"],
)
async def test_atomic_batches_are_used_unless_the_account_is_known_to_be_nearly_full(
    limited, limit, user, is_atomic
):
    """Near the NATS account's storage limit, mnc sends ordinary messages instead of atomic batches.

    nats-server may store only part of an atomic batch that reaches the limit. If mnc lacks the
    permission to read the limit, it keeps using atomic batches.
    """
    harness = await limited(limit, user)
    fence = await harness.port.publish(batch_of(harness, 1, 2, 3))
    assert ["Nats-Batch-Id" in it for it in await _headers(harness)] == [is_atomic] * 4
    assert numbered(await harness.port.read_position("users")) == (3, fence)


async def test_a_batch_that_would_nearly_fill_the_account_is_not_sent_atomically(limited):
    """Near the NATS account's storage limit, the server may store only part of an atomic batch.

    mnc only polls the account's usage, so it must add the size of the batches that it sends to
    notice that the limit is near.
    """
    harness = await limited("9MB")  # 1 MB more than the reserve
    batch = batch_of(harness, 1, 2, 3)
    events = [it.replace(payload=it.payload.ljust(500_000)) for it in batch.events]
    await harness.port.publish(replace(batch, events=events))
    assert ["Nats-Batch-Id" in it for it in await _headers(harness)] == [False] * 4


async def test_collections_do_not_share_a_batch_while_the_account_is_nearly_full(limited):
    """Near the NATS account's storage limit, each collection's events are sent separately.

    Normally, several collections may be combined in one atomic batch. If that batch hit the limit,
    the server might store markers without their events.
    """
    harness = await limited()
    async with trio.open_nursery() as nursery:
        for number in range(5):
            batch = batch_of(harness, number, collection=f"c{number}")
            nursery.start_soon(harness.port.publish, batch)
    assert sorted(await numbers_of(harness)) == list(range(5))
    lengths = Counter(
        it["Nats-Batch-Id"] for it in await _headers(harness) if "Nats-Batch-Id" in it
    )
    assert max(lengths.values(), default=0) <= 2  # a lone event and its marker


async def test_events_sent_singly_near_the_storage_limit_are_still_fenced_and_linked(limited):
    """Near the NATS account's storage limit, mnc sends events one by one, not in atomic batches.

    A stale fence is still rejected, and each event's `Mnc-Previous` header still has the sequence
    number of the previous event.
    """
    harness = await limited()
    first = await harness.port.publish(batch_of(harness, 1, 2))
    await harness.port.publish(batch_of(harness, 3, 4, fence=first))
    with pytest.raises(FenceLostError):
        await harness.port.publish(batch_of(harness, 5, 6, fence=first))
    assert await numbers_of(harness) == [1, 2, 3, 4]
    links = [it.get("Mnc-Previous") for it in await _headers(harness)]
    assert links == [None, "1", "2", "4", None]


async def test_the_previous_event_header_skips_a_dead_letter_when_events_are_sent_singly(limited):
    """Near the NATS account's storage limit, mnc sends events one by one, not in atomic batches.

    Each event's `Mnc-Previous` header points to the previous event, so that consumers can detect
    gaps. Consumers don't receive dead letters, so a pointer to one would look like a lost event.
    """
    harness = await limited()
    batch, subject = batch_of(harness, 1, 2, 3), dead_letter_subject("cs", "users")
    batch.events[1] = dead_letter(batch.events[1], NatsRefusedError("poison"), subject=subject)
    await harness.port.publish(batch)
    assert [it.get("Mnc-Previous") for it in await _headers(harness)] == [None, None, "1", None]


async def test_publishing_stops_at_the_first_event_that_exceeds_the_accounts_storage(limited):
    harness = await limited("100KB")
    fence = await harness.port.publish(mark_of(reached_at(0, 0)))
    batch = batch_of(harness, 1, 2, 3, fence=fence)
    batch.events[1] = batch.events[1].replace(payload=b"x" * 200_000)
    with pytest.raises(PartialWriteError):
        await harness.port.publish(batch)
    assert numbered(await harness.port.recheck_position("users")) == (1, fence)


async def test_events_resent_to_a_work_queue_near_the_storage_limit_are_deduplicated(limited):
    """Near the NATS account's storage limit, mnc sends events one by one, not in atomic batches.

    An event that is sent twice must still be stored once. Resending is normal with work-queue
    retention, where consumers remove the messages that show what was already published.
    """
    harness = await limited(retention="workqueue")
    fence = await harness.port.publish(batch_of(harness, 1, 2))
    await harness.port.publish(batch_of(harness, 2, 3, fence=fence))
    info = await harness.ask("STREAM.INFO", {"subjects_filter": "cs.>"})
    assert info["state"]["subjects"] == {f"cs.users.insert.{it}": 1 for it in (1, 2, 3)}


async def test_a_stream_with_a_subject_transform_gets_one_event_per_batch_near_the_storage_limit(
    limited,
):
    """Near the account's storage limit, a stream that rewrites subjects gets batches of one event.

    An atomic batch of several events may be only partly stored at that limit. Other streams get
    ordinary messages instead, because mnc can find those by subject after a failure. Here it
    couldn't, and would publish them twice. So a batch of two events is rejected, and a single event
    is sent atomically with its marker.
    """
    transform = {
        "src": "cs.*.*.*",
        "dest": "events.{{wildcard(1)}}.{{wildcard(2)}}.{{wildcard(3)}}",
    }
    harness = await limited(subject_transform=transform)
    with pytest.raises(BatchRefusedError):
        await harness.port.publish(batch_of(harness, 1, 2))
    assert harness.port.max_batch_events == 1
    await harness.port.publish(batch_of(harness, 1))
    assert all("Nats-Batch-Id" in it for it in await _headers(harness))
