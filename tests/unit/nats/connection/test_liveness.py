"""A dead connection is closed quickly, and a merely slow one is kept."""

import math

import pytest

from mnc.nats.connection.liveness import SAMPLE_INTERVAL_S, Liveness, Traffic

DOCUMENT_BYTES = 800_000


class Connection:
    """Drives `Liveness` as the session does, with simulated traffic."""

    def __init__(self, liveness=None):
        self.liveness = liveness or Liveness()
        self.liveness.reset(now_s=0)
        self.now_s = 0.0

    def play(self, traffic_at, *, pongs_from_s=math.inf, until_s=600):
        """Return when the connection is given up, or None if it lasts `until_s`."""
        while self.now_s < until_s:
            self.now_s += SAMPLE_INTERVAL_S
            if self.now_s >= pongs_from_s:
                self.liveness.note_pong(self.now_s)
            self.liveness.note_traffic(traffic_at(self.now_s), self.now_s)
            if self.liveness.is_dead(self.now_s):
                self.liveness.note_given_up(self.now_s)
                return self.now_s
            if self.liveness.is_ping_due(self.now_s):
                self.liveness.note_ping(self.now_s)
        return None

    def upload(self, *, bytes_per_s, buffer_bytes=0):
        """Send a document through a proxy that acknowledges `buffer_bytes` in advance."""

        def traffic_at(now_s):
            acknowledged = min(int(buffer_bytes + bytes_per_s * now_s), DOCUMENT_BYTES)
            return Traffic(acknowledged, DOCUMENT_BYTES - acknowledged)

        self.liveness.sent_bytes += DOCUMENT_BYTES
        takes_s = DOCUMENT_BYTES / bytes_per_s if bytes_per_s else math.inf
        return self.play(traffic_at, pongs_from_s=takes_s, until_s=min(takes_s + 1, 600))


@pytest.mark.parametrize(
    "traffic_at",
    [
        pytest.param(lambda _: Traffic(), id="nothing moves"),
        pytest.param(lambda now_s: Traffic(int(50_000 * now_s)), id="a frozen server's kernel"),
        pytest.param(lambda now_s: Traffic(received_bytes=int(3000 * now_s)), id="one-way cut"),
        pytest.param(lambda _: Traffic(128_000, 4_000_000), id="a stuck backlog"),
        pytest.param(lambda _: Traffic(0, 0, 9000, is_mid_message=True), id="half a message"),
    ],
)
def test_an_unresponsive_connection_is_declared_dead_after_four_seconds(traffic_at):
    connection = Connection()
    connection.liveness.sent_bytes += 4_000_000
    assert connection.play(traffic_at) == 4


@pytest.mark.parametrize("bytes_per_s", [4000, 125_000])
@pytest.mark.parametrize("buffer_bytes", [0, 400_000])
def test_a_slow_upload_is_not_mistaken_for_a_dead_connection(bytes_per_s, buffer_bytes):
    buffer_bytes = min(buffer_bytes, 20 * bytes_per_s)
    assert Connection().upload(bytes_per_s=bytes_per_s, buffer_bytes=buffer_bytes) is None


@pytest.mark.parametrize(("bytes_per_s", "is_mid_message"), [(100, True), (50_000, False)])
def test_a_slow_download_is_not_mistaken_for_a_dead_connection(bytes_per_s, is_mid_message):
    def traffic_at(now_s):
        return Traffic(received_bytes=int(bytes_per_s * now_s), is_mid_message=is_mid_message)

    assert Connection().play(traffic_at) is None


@pytest.mark.parametrize(("bytes_per_s", "lost"), [(125_000, 1), (8000, 3)])
def test_a_slow_upload_through_a_buffering_proxy_succeeds_after_a_few_reconnects(bytes_per_s, lost):
    """A proxy accepts a large message at once but forwards it slowly, so NATS seems unresponsive.

    mnc reconnects and allows more time on each attempt, until the message gets through.
    """
    liveness = Liveness()
    for _ in range(lost):
        assert Connection(liveness).upload(bytes_per_s=bytes_per_s, buffer_bytes=2**20)
    assert Connection(liveness).upload(bytes_per_s=bytes_per_s, buffer_bytes=2**20) is None


def test_a_second_dead_connection_is_detected_as_quickly_as_the_first():
    """After a connection dies during an upload, mnc suspects a slow network and allows more time.

    A fast reply on the new connection disproves that, so the next failure is again detected in 4 s.
    """
    liveness = Liveness()
    assert Connection(liveness).upload(bytes_per_s=0) == 4
    second = Connection(liveness)
    liveness.sent_bytes += DOCUMENT_BYTES
    liveness.note_answer(liveness.sent_bytes, latency_s=0.02)
    assert second.upload(bytes_per_s=0) == 4


def test_a_request_timeout_is_extended_only_while_the_upload_makes_progress():
    """A NATS request gets extra time while its bytes are being sent, but not if they are stuck."""
    connection = Connection()
    liveness = connection.liveness
    liveness.sent_bytes = offset = DOCUMENT_BYTES
    connection.play(lambda _: Traffic(), until_s=1)
    assert not liveness.delays_answer(offset, due_at_s=1, now_s=1)
    connection.play(lambda now_s: Traffic(int(1000 * now_s), 1), until_s=20)
    assert liveness.delays_answer(offset, due_at_s=5, now_s=20)


def test_a_lost_request_times_out_on_a_congested_link():
    """A slow upload to NATS extends request timeouts, but must not do so forever.

    Once the server has answered a ping that was sent after the request's deadline, congestion no
    longer explains the missing reply, even if other data is still being uploaded.
    """
    connection = Connection()
    connection.play(lambda now_s: Traffic(int(1000 * now_s), 1), pongs_from_s=9, until_s=8)
    assert connection.liveness.delays_answer(0, due_at_s=5, now_s=8)
    connection.play(lambda now_s: Traffic(int(1000 * now_s), 1), pongs_from_s=9, until_s=11)
    assert not connection.liveness.delays_answer(0, due_at_s=5, now_s=11)
