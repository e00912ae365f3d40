"""Unexpected errors are isolated and reported without data, and retries back off with jitter."""

import random

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.values import Highest

from mnc.errors import NatsUnavailableError, Recovery, UnexpectedError, isolated, traceback_of
from mnc.support.backoff import Backoff

_AWAY = NatsUnavailableError("away")


def _raised(error, *, cause=None):
    try:
        raise error from cause
    except type(error) as raised:
        return raised


def test_error_isolation_captures_an_expected_error_unchanged():
    """`isolated()` catches and stores a block's exception, so that other tasks keep running.

    One of mnc's own errors, such as an outage, is stored as it is, even if it was raised inside
    nested exception groups.
    """
    for error in (_AWAY, ExceptionGroup("", [ExceptionGroup("", [_AWAY])])):
        with isolated() as outcome:
            raise error
        assert outcome.error is _AWAY


def test_an_unexpected_error_reports_its_type_and_source_location():
    """The message and the traceback are enough for a bug report, but contain no data values."""
    data = "".join(("sec", "ret"))
    with isolated() as outcome:
        Backoff(first_s=data, max_s=1).longest_s(1)
    error = outcome.error
    assert isinstance(error, UnexpectedError)
    assert error.recovery is Recovery.UNKNOWN
    assert error.message.startswith("unexpected TypeError in mnc.support.backoff, line ")
    assert "longest_s" in error.traceback
    assert "traceback in the log" in error.remedy
    assert data not in f"{error}{error.traceback}"
    assert error.traceback.endswith("\nTypeError")


def test_the_remedy_for_an_unexpected_error_is_to_report_it():
    """The remedy must not suggest resetting a position, which skips events and fixes no bug."""
    remedy = UnexpectedError(_raised(KeyError())).remedy
    assert "report" in remedy
    assert [it for it in ("remov", "position", "forget", "checkpoint") if it in remedy] == []


def test_an_unexpected_error_takes_precedence_in_an_exception_group():
    """Otherwise an expected error, such as an outage, would hide the bug."""
    with isolated() as outcome:
        raise ExceptionGroup("", [_AWAY, KeyError("secret")])
    assert isinstance(outcome.error, UnexpectedError)
    assert "KeyError" in outcome.error.message


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(3)])
def test_error_isolation_lets_keyboard_interrupt_and_system_exit_propagate(error):
    """`isolated()` catches and stores a block's errors, but must not keep the process from exiting.

    KeyboardInterrupt and SystemExit are re-raised, even from a group that also has an ordinary
    error.
    """
    with pytest.raises(type(error)), isolated():
        raise error
    with pytest.raises(BaseExceptionGroup) as caught, isolated() as outcome:
        raise BaseExceptionGroup("", [error, KeyError()])
    assert caught.value.exceptions == (error,)
    assert isinstance(outcome.error, UnexpectedError)


async def test_error_isolation_lets_cancellation_propagate():
    """`isolated()` catches and stores a block's errors, but must not swallow trio's Cancelled.

    If a task fails while the block is being cancelled, the error is stored, and the code after the
    block doesn't run.
    """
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


def test_a_traceback_lists_all_causes_but_omits_unexpected_exception_messages():
    """An exception's message, notes or arguments may contain document data."""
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


def test_the_length_of_a_traceback_is_bounded():
    """The cases are infinite recursion, and a group of 500 errors that is its own cause."""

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
def test_a_jittered_backoff_is_between_half_and_all_of_its_upper_bound(backoff, attempt, seed):
    """The delay never exceeds the maximum, and doesn't overflow even after a billion attempts."""
    delay_s = backoff.delay_s(attempt, random.Random(seed))
    assert 0 < delay_s <= backoff.max_s
    assert _ceiling_s(backoff, attempt) / 2 <= delay_s <= _ceiling_s(backoff, attempt)


@given(_backoffs, st.integers(1, 200))
def test_the_upper_bound_of_the_backoff_doubles_up_to_the_maximum(backoff, attempt):
    """The bound starts at `first_s`, doubles with each attempt, and then stays at `max_s`."""
    assert _ceiling_s(backoff, 1) == backoff.first_s
    doubled = min(2 * _ceiling_s(backoff, attempt), backoff.max_s)
    assert _ceiling_s(backoff, attempt + 1) == doubled


def test_backoff_delays_are_randomized():
    """Jitter keeps instances from retrying at the same time."""
    backoff = Backoff(first_s=1, max_s=1)
    rng = random.Random(1)
    assert len({backoff.delay_s(1, rng) for _ in range(100)}) == 100
