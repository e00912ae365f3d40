"""The timers that tests shorten exist; see `tests/support/timers.py`."""

from pkgutil import resolve_name

import pytest
from tests.support.timers import TIMERS


@pytest.mark.parametrize("group", TIMERS)
def test_each_timer_that_tests_shorten_refers_to_an_existing_constant(group):
    """Tests speed mnc up by overriding its timeout constants, which they refer to by name.

    If a constant were renamed, tests would silently wait for the production value again.
    """
    for path, value in TIMERS[group].items():
        assert resolve_name(f"mnc.{path}") != value
