"""A running connector still offers what `tests/interface/interface.txt` has recorded."""

import pytest
from tests.interface import observed
from tests.interface.record import assert_compatible


@pytest.mark.short_timers("requests")
def test_no_output_has_disappeared_or_changed_its_type(deploy, start_own_nats, tmp_path):
    """Scripts, dashboards and alerts would break at an upgrade."""
    scenario = observed.Scenario(
        deploy(nats_server=start_own_nats(), **observed.DEPLOYMENT), tmp_path
    )
    scenario.play()
    assert_compatible(scenario.interface, *observed.PREFIXES)
