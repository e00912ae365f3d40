"""With the production timers, a dead connection ends within a minute, and slow work succeeds."""

from contextlib import suppress
from math import inf
from types import SimpleNamespace

import pytest
from pymongo.errors import NetworkTimeout, OperationFailure, ServerSelectionTimeoutError

from mnc.mongo.pymongo_internals import adaptive_timeout, liveness
from mnc.mongo.pymongo_internals.adaptive_timeout import AdaptiveTimeout

_LARGE = 8_000_000


class _Link:
    """A socket, its server and the clock."""

    def __init__(self):
        self.now_s = 0.0
        self.bytes_per_s = inf
        self.is_running, self.answer_s = False, 0.0
        """What the server says about the command, and after how long."""
        self.recv = self._timeout_s = None
        self._reply_at_s = inf
        self._pool = SimpleNamespace(address=(self, 1), reset_without_pause=lambda: None)

    def monotonic(self):
        return self.now_s

    def gettimeout(self):
        return None

    def settimeout(self, timeout_s):
        self._timeout_s = timeout_s

    def sendall(self, data):
        needed_s = len(data) / self.bytes_per_s
        self.now_s += min(needed_s, self._timeout_s)
        if needed_s > self._timeout_s:
            raise TimeoutError

    def recv_into(self, _buffer):
        self.now_s += 0.5
        if self.now_s < self._reply_at_s:
            raise TimeoutError
        return 1

    def _ask(self, factor):
        limit_s = factor * liveness._ANSWER_S
        at_s = self.now_s + min(self.answer_s, limit_s)
        result = self.is_running if self.answer_s < limit_s else None
        return SimpleNamespace(done=lambda: self.now_s >= at_s, result=lambda: result)

    def call(self, *, reply_s=inf, size_bytes=100):
        """Send a request on a new connection, and return whether its reply was read."""
        watched = liveness._WatchedSocket(self, self._pool, self._ask)
        with suppress(NetworkTimeout):
            watched.sendall(bytes(size_bytes))
            self._reply_at_s = self.now_s + reply_s
            while True:
                with suppress(TimeoutError):
                    return bool(watched.recv_into(None))
        return False


@pytest.fixture
def link(monkeypatch):
    link = _Link()
    monkeypatch.setattr(liveness, "time", link)
    monkeypatch.setattr(adaptive_timeout, "time", link)
    return link


@pytest.mark.parametrize("size_bytes", [100, _LARGE])
@pytest.mark.parametrize("answer", [(False, 0), (None, 0), (None, 15), (None, inf)], ids=str)
def test_a_dead_connection_ends_within_a_minute(link, answer, size_bytes):
    link.is_running, link.answer_s = answer
    assert not link.call(size_bytes=size_bytes)
    assert link.now_s < 55


def test_an_upload_that_stops_ends_within_a_minute(link):
    link.bytes_per_s = 1e-9
    assert not link.call(size_bytes=_LARGE)
    assert link.now_s < 55


def test_connections_that_are_known_to_be_dead_do_not_prolong_the_next_wait(link):
    assert not any(link.call() for _ in range(5))
    assert link.now_s < 5 * 25


@pytest.mark.parametrize("delay_s", [18, 30, 45])
def test_the_reply_of_an_overloaded_server_is_read_as_soon_as_it_arrives(link, delay_s):
    link.answer_s = delay_s
    assert link.call(reply_s=delay_s)
    assert link.now_s == delay_s


def test_an_upload_may_take_any_time_while_it_advances(link):
    link.bytes_per_s = 5000
    assert link.call(reply_s=1, size_bytes=_LARGE)


@pytest.mark.parametrize(
    ("answer", "size_bytes"),
    [((False, 150), 100), ((None, 0), 100), ((False, 0), _LARGE)],
    ids=["overload", "no $currentOp", "a proxy buffers the request"],
)
def test_the_limits_stay_longer_for_as_long_as_replies_are_slow(link, answer, size_bytes):
    link.is_running, link.answer_s = answer
    outcomes = [link.call(reply_s=150, size_bytes=size_bytes) for _ in range(9)]
    assert all(outcomes[3:])
    link.now_s = began_at_s = link.now_s + 130
    assert not link.call(size_bytes=size_bytes)
    assert link.now_s - began_at_s < 55


@pytest.mark.parametrize(
    ("error", "took_s", "factor"),
    [
        (NetworkTimeout(), 5, 2),
        (NetworkTimeout(), 1, 1),
        (ServerSelectionTimeoutError(), 5, 1),
        (OperationFailure("denied", 13), 5, 1),
    ],
)
def test_a_deadline_only_grows_if_more_time_may_help(link, error, took_s, factor):
    shared = AdaptiveTimeout()
    with suppress(type(error)), shared.attempt(5), shared.attempt(5):
        link.now_s += took_s
        raise error
    assert shared.factor == factor


def test_a_deadline_returns_to_normal_once_calls_are_quick(link):
    shared = AdaptiveTimeout()
    shared.note_missed(1)
    for took_s, factor in (8, 2), (4, 1):
        for _ in range(40):
            with shared.attempt(5):
                link.now_s += took_s
        assert shared.factor == factor
