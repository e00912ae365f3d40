"""Errors that nobody foresaw end only their own part, and the pauses between attempts grow."""

import random

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.values import Highest

from mnc.backoff import Backoff
from mnc.errors import NatsUnavailableError, Recovery, UnexpectedError, isolated, traceback_of

_AWAY = NatsUnavailableError("away")


def _raised(error, *, cause=None):
    try:
        raise error from cause
    except type(error) as raised:
        return raised


def test_an_expected_error_stays_as_it_is():
    """Also if it comes from a nursery."""
    for error in (_AWAY, ExceptionGroup("", [ExceptionGroup("", [_AWAY])])):
        with isolated() as outcome:
            raise error
        assert outcome.error is _AWAY


def test_an_unexpected_error_says_where_it_comes_from():
    """People can report it, and see that it is tried again."""
    data = "".join(("sec", "ret"))
    with isolated() as outcome:
        Backoff(first_s=data, max_s=1).longest_s(1)
    error = outcome.error
    assert isinstance(error, UnexpectedError)
    assert error.recovery is Recovery.UNKNOWN
    assert error.message.startswith("unexpected TypeError in mnc.backoff, line ")
    assert "longest_s" in error.traceback
    assert "traceback in the log" in error.remedy
    assert data not in f"{error}{error.traceback}"
    assert error.traceback.endswith("\nTypeError")


def test_the_remedy_for_an_unexpected_error_loses_no_data():
    """Removing a position skips events, which is no cure for a bug."""
    remedy = UnexpectedError(_raised(KeyError())).remedy
    assert "report" in remedy
    assert [it for it in ("remov", "position", "forget", "checkpoint") if it in remedy] == []


def test_one_unexpected_error_counts_more_than_expected_ones():
    """Otherwise, nobody would hear of the bug."""
    with isolated() as outcome:
        raise ExceptionGroup("", [_AWAY, KeyError("secret")])
    assert isinstance(outcome.error, UnexpectedError)
    assert "KeyError" in outcome.error.message


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(3)])
def test_the_end_of_the_process_is_no_error(error):
    """Also if something fails at the same time."""
    with pytest.raises(type(error)), isolated():
        raise error
    with pytest.raises(BaseExceptionGroup) as caught, isolated() as outcome:
        raise BaseExceptionGroup("", [error, KeyError()])
    assert caught.value.exceptions == (error,)
    assert isinstance(outcome.error, UnexpectedError)


async def test_cancellation_passes():
    """A task that fails while it is cancelled doesn't go on."""
    goes_on = False
    with trio.CancelScope() as scope:
        with isolated() as outcome:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep_forever)
                try:
                    scope.cancel()
                    await trio.sleep_forever()
                finally:
                    nursery.start_soon(_fail_at_once)
        goes_on = True
    assert scope.cancelled_caught
    assert not goes_on
    assert isinstance(outcome.error, UnexpectedError)


async def _fail_at_once():
    raise KeyError


def test_a_traceback_has_all_causes_without_their_texts():
    """Each exception may have a document in its text, its notes or its arguments."""
    first = _raised(KeyError("secret"))
    first.add_note("secret")
    second = _raised(UnicodeDecodeError("utf-8", b"secret", 0, 1, "secret"), cause=first)
    group = _raised(ExceptionGroup("secret", [second, _AWAY]))
    shown = traceback_of(_raised(ValueError("secret"), cause=group))
    assert "secret" not in shown
    names = ["KeyError", "UnicodeDecodeError", "NatsUnavailableError: away", "ExceptionGroup"]
    assert [name for name in names if name in shown] == names
    assert shown.endswith("ValueError")
    assert shown.index("KeyError") < shown.index("UnicodeDecodeError") < shown.index("ValueError")


def test_a_traceback_is_short():
    """After endless recursion, or if hundreds of tasks fail, or an error is its own cause."""

    def one(depth):
        return other(depth)

    def other(depth):
        return one(depth + 1)

    with pytest.raises(RecursionError) as caught:
        one(0)
    assert len(traceback_of(caught.value)) < 10_000
    many = ExceptionGroup("", [_raised(KeyError()) for _ in range(500)])
    many.__cause__ = many
    assert len(traceback_of(many)) < 10_000


_backoffs = st.builds(
    lambda first_s, factor: Backoff(first_s=first_s, max_s=first_s * factor),
    st.floats(0.001, 100),
    st.floats(1, 10_000),
)
_seeds = st.integers(0, 2**32)


def _ceiling_s(backoff, attempt):
    return backoff.delay_s(attempt, Highest())


@given(_backoffs, st.integers(1, 10**9), _seeds)
def test_a_delay_is_in_the_upper_half_of_its_ceiling(backoff, attempt, seed):
    """A delay is never over the maximum, never under half its ceiling, and never overflows."""
    delay_s = backoff.delay_s(attempt, random.Random(seed))
    assert 0 < delay_s <= backoff.max_s
    assert _ceiling_s(backoff, attempt) / 2 <= delay_s <= _ceiling_s(backoff, attempt)


@given(_backoffs, st.integers(1, 200))
def test_ceilings_double_up_to_the_maximum(backoff, attempt):
    """Each ceiling is twice the one before it, until the maximum is reached for good."""
    assert _ceiling_s(backoff, 1) == backoff.first_s
    doubled = min(2 * _ceiling_s(backoff, attempt), backoff.max_s)
    assert _ceiling_s(backoff, attempt + 1) == doubled


def test_delays_differ():
    """Jitter keeps instances from retrying at the same time."""
    backoff = Backoff(first_s=1, max_s=1)
    rng = random.Random(1)
    assert len({backoff.delay_s(1, rng) for _ in range(100)}) == 100
