"""Tests wait for a condition, never for a fixed time."""

import time

HANG_S = 30
"""When to give up on an answer that is due at once. A busy machine stops processes for seconds, so
only a test on virtual time can check how soon it comes."""

_PAUSES_S = (0.02, 0.25)
"""The first and the longest pause between polls. Polling loads the server and the machine."""

_PAUSE_GROWTH = 1.3


def wait_until(condition, *, timeout_s=20, what):
    """Return the result of `condition` once it is true; after `timeout_s`, fail and name `what`."""
    deadline = time.monotonic() + timeout_s
    pause_s, longest_pause_s = _PAUSES_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"waited {timeout_s:g} s in vain for: {what}"
        time.sleep(pause_s)
        pause_s = min(pause_s * _PAUSE_GROWTH, longest_pause_s)
    return value
