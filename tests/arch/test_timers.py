"""The timers that tests shorten exist; see `tests/support/timers.py`."""

from pkgutil import resolve_name

import pytest
from tests.support.timers import TIMERS


@pytest.mark.parametrize("group", TIMERS)
def test_each_short_timer_replaces_a_constant(group):
    """After a rename, tests would silently wait for the production value again."""
    for path, value in TIMERS[group].items():
        assert resolve_name(f"mnc.{path}") != value
