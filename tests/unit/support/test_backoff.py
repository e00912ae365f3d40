"""The delay before a restart depends on the error, and on how many failures preceded it."""

import pytest
from tests.fakes.values import Highest

from mnc.errors import (
    FenceLostError,
    ForeignPositionError,
    NatsUnavailableError,
    PositionLostError,
    SourceUnavailableError,
    StreamFullError,
    UnexpectedError,
)
from mnc.support.backoff import count_failures, restart_delay_s


@pytest.mark.parametrize(
    ("error", "first_s", "last_s"),
    [
        (FenceLostError("rival"), 0.1, 30),
        (UnexpectedError(KeyError()), 0.1, 30),
        # An unavailable server is retried every few seconds, however long the outage lasts.
        (NatsUnavailableError("away"), 0.1, 2),
        # An overloaded server sets the initial delay.
        (SourceUnavailableError("overloaded", backoff_s=3), 3, 10),
        # Errors that need an operator are retried slowly, or never if a retry would lose events.
        (StreamFullError("full"), 30, 30),
        (PositionLostError("rolled over"), None, None),
    ],
)
def test_the_restart_delay_depends_on_the_type_of_error(error, first_s, last_s):
    """A failed lane restarts with backoff after an outage, and every 30 s if the stream is full.

    The lane isn't restarted if its position has left the oplog.
    """
    delays_s = [restart_delay_s(error, attempt=n, rng=Highest()) for n in (1, 1000)]
    assert delays_s == [first_s, last_s]


def test_a_lost_position_is_retried_if_the_settings_allow_skipping_changes():
    """With MONGO_ON_HISTORY_LOST=now, a lane whose position has left the oplog is restarted.

    A position later than MongoDB's current time is different: it belongs to another MongoDB
    deployment, so MONGO_URI may be wrong. That lane stays stopped even with the setting, instead of
    publishing the other deployment's changes.
    """
    asked = {"attempt": 1, "rng": Highest(), "lost_history": "now"}
    assert restart_delay_s(PositionLostError("rolled over"), **asked) == 0.1
    assert restart_delay_s(ForeignPositionError("in the future"), **asked) is None


@pytest.mark.parametrize(
    ("previous", "ran_s", "attempt"),
    [(3, 3.9, 4), (3, 4.1, 1), (99, 59, 100), (99, 60, 1)],
)
def test_the_failure_count_resets_after_a_healthy_run(previous, ran_s, attempt):
    """A lane's restart delay grows with its number of consecutive failures.

    That number resets once the lane has run for a minute, or for ten times its previous restart
    delay if that is shorter.
    """
    assert count_failures(FenceLostError("rival"), previous=previous, ran_s=ran_s) == attempt
