"""The delay before a restart depends on the error, and on how many failures preceded it."""

import pytest
from tests.fakes.values import Highest

from mnc.backoff import count_failures, restart_delay_s
from mnc.errors import (
    FenceLostError,
    ForeignPositionError,
    NatsUnavailableError,
    PositionLostError,
    SourceUnavailableError,
    StreamFullError,
    UnexpectedError,
)


@pytest.mark.parametrize(
    ("error", "first_s", "last_s"),
    [
        (FenceLostError("rival"), 0.1, 30),
        (UnexpectedError(KeyError()), 0.1, 30),
        # A server that is away is asked every few seconds, however long the outage lasts.
        (NatsUnavailableError("away"), 0.1, 2),
        # An overloaded one says for how long to leave it alone at first.
        (SourceUnavailableError("overloaded", backoff_s=3), 3, 10),
        # What a person heals is retried slowly, and what would lose events stays down.
        (StreamFullError("full"), 30, 30),
        (PositionLostError("rolled over"), None, None),
    ],
)
def test_the_delay_depends_on_what_heals_the_error(error, first_s, last_s):
    """It grows from the first attempt on."""
    delays_s = [restart_delay_s(error, attempt=n, rng=Highest()) for n in (1, 1000)]
    assert delays_s == [first_s, last_s]


def test_a_lost_position_that_may_be_given_up_is_tried_again():
    """With permission the lane starts again; no other lasting error does."""
    asked = {"attempt": 1, "rng": Highest(), "lost_history": "now"}
    assert restart_delay_s(PositionLostError("rolled over"), **asked) == 0.1
    assert restart_delay_s(ForeignPositionError("in the future"), **asked) is None


@pytest.mark.parametrize(
    ("previous", "ran_s", "attempt"),
    [(3, 3.9, 4), (3, 4.1, 1), (99, 59, 100), (99, 60, 1)],
)
def test_attempts_count_from_the_last_healthy_run(previous, ran_s, attempt):
    """A failure is the first of its row after a minute, or ten times the delay before it."""
    assert count_failures(FenceLostError("rival"), previous=previous, ran_s=ran_s) == attempt
