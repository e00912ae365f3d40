"""`mnc verify` on fakes, where each test controls when changes reach the stream."""

import math
from itertools import count

import pytest
import trio
from tests.fakes.checkpoint_collection import FakeCheckpointCollection
from tests.fakes.documents import FakeDocuments
from tests.fakes.lane_settings import FakeLaneSettings
from tests.fakes.source import FakeSource
from tests.fakes.values import NAMESPACE
from tests.fakes.virtual_time import virtual_time

from mnc.commands.verification.message_reader import MessageReader
from mnc.commands.verification.state import EXPIRED, VerificationState
from mnc.commands.verification.verify import Verification
from mnc.config import load_settings
from mnc.encode.event import Encoder
from mnc.encode.subject import SubjectTemplate
from mnc.errors import NatsRefusedError, NatsUnavailableError, SourceUnavailableError
from mnc.model import ResumeToken, Rewind, Snapshot, StreamSeq
from mnc.mongo.changes.change_stream import Reply
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.position_markers import LastPositions
from mnc.position.model import Position, StreamPosition

_ENVIRON = {"MONGO_URI": "mongodb://127.0.0.1/test", "MONGO_WATCH_COLLECTIONS": "users"}
_SETTINGS = load_settings(_ENVIRON).for_collection(NAMESPACE)

_QUIET_S = 10.0


class _Messages:
    """The messages of a stream."""

    def __init__(self):
        self.stored = []
        self.horizon = 0
        """The messages before this one have expired."""
        self._read = 0

    async def find_horizon(self):
        return self.horizon

    @property
    def is_at_end(self):
        return self._read == len(self.stored)

    async def next_batch(self):
        await trio.sleep(0.001)
        found = self.stored[self._read : self._read + 100]
        self._read += len(found)
        return [message for message in found if message.stream_seq >= self.horizon]


class _QuietCluster(FakeSource):
    """A quiet shard delays each change stream, and the connector with it."""

    def __init__(self):
        super().__init__()
        self.waits = 0
        self.messages = _Messages()
        self.position = None
        self.while_waiting = lambda: None
        """Called while the stream lags behind the collection."""
        self._encoder = Encoder(stream="cs")
        self._published = 0

    async def open(self, namespaces, *, start):
        self.waits += 1
        await trio.sleep(_QUIET_S)
        self.while_waiting()
        self.publish()
        return await super().open(namespaces, start=start)

    def publish(self, *, lost=()):
        """Store all changes, except for those of `lost` documents."""
        changes = self.changes("users")[self._published :]
        self._published += len(changes)
        for change in changes:
            if change["documentKey"]["_id"] in lost:
                continue
            event = self._encoder.encode(change, "users")
            sequence = StreamSeq(len(self.messages.stored) + 1)
            message = StreamMessage(event.subject, sequence, 0.0, {}, event.payload)
            self.messages.stored.append(message)
        token = self.tokens("users")[-1]
        self.position = StreamPosition(position=Position(token=token), stream_seq=StreamSeq(0))

    async def last_seq(self):
        return StreamSeq(len(self.messages.stored))

    async def in_stream(self):
        return LastPositions(name="users", marker=self.position, event=None)


@pytest.fixture
def state(tmp_path):
    """Keep the state of one verification."""
    with VerificationState.open(tmp_path / "state.db", identity="test") as state:
        yield state


async def _never_retired():
    return None


async def _verify(
    cluster, state, *, twins=(), before_read=lambda: None, documents=None, settings=_SETTINGS
):
    """Return what differs, by the documents' ids."""
    documents = documents or FakeDocuments(cluster)
    documents.twins, documents.before_read = set(twins), before_read
    verification = Verification(
        reader=MessageReader(_SETTINGS, SubjectTemplate()),
        collection="users",
        namespace=NAMESPACE,
        settings=settings,
        template=SubjectTemplate(),
        messages=cluster.messages,
        dead_letters=_Messages,
        horizon=cluster.messages.find_horizon,
        last_seq=cluster.last_seq,
        in_stream=cluster.in_stream,
        checkpoints=FakeCheckpointCollection().store(),
        retired_until=_never_retired,
        changes=cluster,
        documents=documents,
        encode=FakeLaneSettings().encode,
        state=state,
        timeout_s=60.0,
        report=lambda _: None,
    )
    await verification.run()
    return {int(difference.key): difference.result for difference in state.differences()}


@virtual_time
async def test_verify_waits_for_an_idle_shard_once_and_not_per_document(state):
    """`mnc verify` waits for the change stream to catch up once, for all apparent mismatches.

    With an idle shard, each such wait takes ten seconds. Documents that change during the wait are
    compared again, and aren't reported as different.
    """
    cluster = _QuietCluster()
    lost, busy = range(500), range(500, 900)
    for number in range(1000):
        cluster.write("users", document_id=number)
    cluster.publish(lost=lost)

    def write():
        for number in busy:
            cluster.write("users", operation="update", document_id=number)

    write()
    cluster.while_waiting = write
    began_at = trio.current_time()
    assert await _verify(cluster, state) == dict.fromkeys(lost, "missing")
    assert cluster.waits == 1
    assert trio.current_time() - began_at < 2 * _QUIET_S


@virtual_time
async def test_documents_with_the_same_id_on_two_shards_are_reported_as_unknown(state):
    """`mnc verify` compares the stream with MongoDB by `_id`, which is ambiguous for these two."""
    cluster = _QuietCluster()
    for number in range(3):
        cluster.write("users", document_id=number)
    cluster.publish()
    assert await _verify(cluster, state, twins={1}) == {1: "unknown"}


@virtual_time
async def test_verify_finishes_even_if_inserts_outpace_it(state):
    """Only the documents that existed at the start are compared."""
    cluster = _QuietCluster()
    cluster.insert("users", 100)
    cluster.publish(lost={7})

    def grow():
        size = len(cluster.documents["users"])
        assert size < 20_000
        for number in range(size, size + 1000):
            cluster.write("users", document_id=number)

    assert await _verify(cluster, state, before_read=grow) == {7: "missing"}
    assert state.progress.documents == 100


@virtual_time
async def test_documents_whose_messages_expired_are_counted_and_the_rest_compared(state):
    """`mnc verify` can't compare a document whose messages retention has removed from the stream.

    Such documents are counted as expired, but a new document that isn't published yet is not.
    """
    cluster = _QuietCluster()
    cluster.insert("users", 10)
    cluster.publish()
    cluster.messages.horizon = 6
    cluster.write("users", operation="update", document_id=7)
    cluster.write("users", operation="delete", document_id=8)
    cluster.publish(lost={7, 8})
    cluster.write("users", document_id=10)
    assert await _verify(cluster, state) == {7: "changed", 8: "extra"}
    assert state.unknown() == {EXPIRED: 5}


@virtual_time
async def test_a_document_whose_events_expire_during_verify_is_reported_as_unknown(state):
    """`mnc verify` reports no mismatch if a document's latest message expired before it was read.

    The document changes during a slow run, so `mnc verify` has seen only an older message and can't
    decide whether the stream matched MongoDB.
    """
    cluster = _QuietCluster()
    cluster.insert("users", 3)
    cluster.publish()

    def change_and_expire():
        if not cluster.messages.horizon:
            cluster.write("users", operation="update", document_id=0)
            cluster.write("users", operation="delete", document_id=1)
            cluster.write("users", document_id=1)
            cluster.write("users", operation="delete", document_id=2)
            cluster.publish()
            cluster.messages.horizon = len(cluster.messages.stored) + 1

    found = await _verify(cluster, state, before_read=change_and_expire)
    assert found == dict.fromkeys(range(3), "unknown")


def _lacking_a_document(positions):
    """Return a cluster whose stream lacks a document, and is at each of `positions` in turn."""
    cluster = _QuietCluster()
    cluster.insert("users", 3)
    cluster.publish(lost={1})
    positions = positions(cluster.position.position.token)
    cluster.tick(seconds=1000)

    async def in_stream():
        marker = StreamPosition(position=next(positions), stream_seq=StreamSeq(0))
        return LastPositions(name="users", marker=marker, event=None)

    cluster.in_stream = in_stream
    return cluster


@pytest.mark.parametrize("side", ["stream", "collection"])
@virtual_time
async def test_a_read_error_is_not_mistaken_for_the_end_of_the_data(tmp_path, side):
    """Otherwise, `mnc verify` would report a match after comparing only some of the documents."""

    def fail(*_):
        raise NatsRefusedError("not allowed")

    for attempt in range(20):  # trio runs the reading task and the comparing one in random order
        cluster = _QuietCluster()
        cluster.insert("users", 3)
        cluster.publish()
        if side == "stream":
            cluster.messages.next_batch = fail
        with (
            VerificationState.open(tmp_path / f"{attempt}.db", identity="test") as state,
            pytest.RaisesGroup(NatsRefusedError, flatten_subgroups=True),
        ):
            await _verify(cluster, state, before_read=fail if side == "collection" else list)


def _later(token, seconds):
    return ResumeToken.before(token.cluster_time.seconds + seconds)


@pytest.mark.parametrize(
    ("name", "backfill"),
    [("snapshot", Snapshot), ("rewind", lambda since: Rewind(since, ResumeToken.before(1)))],
)
@virtual_time
async def test_verify_times_out_on_a_stalled_snapshot_or_rewind(state, name, backfill):
    """`mnc verify` gives up if a snapshot or rewind that it waits for makes no progress for 60 s.

    `mnc verify` waits because the snapshot or rewind may still publish a missing document. Here the
    collection's live change stream keeps advancing, which must not count as progress of the
    snapshot or rewind.
    """

    def positions(first):
        tokens = (_later(first, seconds) for seconds in count(1))
        return (Position(token=it).begin(backfill(it)) for it in tokens)

    with (
        trio.fail_after(70),
        pytest.raises(NatsUnavailableError, match=f"the {name} in progress .* for 60 s"),
    ):
        await _verify(_lacking_a_document(positions), state)


@virtual_time
async def test_verify_waits_for_a_slow_snapshot_that_makes_progress(state):
    """The timeout limits the time without progress, not the total duration."""

    def positions(first):
        for polls in range(300):
            yield Position(token=first).begin(Snapshot(first, documents=polls // 50))
        while True:
            yield Position(token=_later(first, 1001))

    assert await _verify(_lacking_a_document(positions), state) == {1: "missing"}


@virtual_time
async def test_verify_times_out_on_a_snapshot_that_keeps_restarting(state):
    """`mnc verify` stops waiting for a snapshot that starts over again and again.

    The snapshot's count of published documents cycles through 0, 1 and 2. Only a new maximum counts
    as progress. If any change of the count did, the command would wait forever.
    """

    def positions(first):
        return (Position(token=first).begin(Snapshot(first, documents=n % 3)) for n in count())

    with trio.fail_after(70), pytest.raises(NatsUnavailableError, match="didn't advance"):
        await _verify(_lacking_a_document(positions), state)


@pytest.mark.parametrize("answers", [False, True])
@virtual_time
async def test_verify_times_out_on_a_stalled_change_stream(state, answers):
    """If a shard is frozen, mongos keeps returning the same position or doesn't reply at all."""
    cluster = _QuietCluster()
    cluster.insert("users", 3)
    cluster.publish(lost={1})
    stuck = Reply(events=(), token=cluster.position.position.token, size_bytes=0, invalidated=False)
    cluster.tick(seconds=5)

    class Stalled:
        async def next_reply(self, *, batch_size):
            await trio.sleep(1 if answers else math.inf)
            return stuck

        async def aclose(self):
            pass

    async def open_stalled(*_, **__):
        return Stalled()

    cluster.open = open_stalled
    with trio.fail_after(70), pytest.raises(SourceUnavailableError, match="frozen shard"):
        await _verify(cluster, state)


@virtual_time
async def test_verify_reads_only_the_matches_of_a_query_and_resumes_its_search(state):
    """Each run is interrupted after one window, and most windows have no match."""
    cluster = _QuietCluster()
    cluster.insert("users", 100)
    documents = FakeDocuments(cluster)
    documents.left_out, documents.window, documents.search_s = {*range(98)}, 20, 10
    cluster.publish(lost={*range(1, 99)})
    settings = load_settings({**_ENVIRON, "MONGO_QUERY": '{"a": 1}'}).for_collection(NAMESPACE)
    for _ in range(5):
        with trio.move_on_after(15):
            await _verify(cluster, state, documents=documents, settings=settings)
    assert (state.progress.documents, state.progress.skipped, len(documents.limits)) == (100, 98, 1)
    differences = await _verify(cluster, state, documents=documents, settings=settings)
    assert differences == {0: "extra", 98: "missing"}
