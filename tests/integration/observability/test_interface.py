"""A running connector still offers what `tests/interface/interface.txt` has recorded."""

import pytest
from tests.interface import observed
from tests.interface.record import assert_compatible


@pytest.mark.short_timers("requests")
def test_no_field_of_the_recorded_public_interface_is_removed_or_changes_type(
    deploy, start_own_nats, tmp_path
):
    """A running connector's output is compared with the record in `tests/interface/interface.txt`.

    An incompatible change would break users' scripts, dashboards and alerts.
    """
    scenario = observed.Scenario(
        deploy(nats_server=start_own_nats(), **observed.DEPLOYMENT), tmp_path
    )
    scenario.play()
    assert_compatible(scenario.interface, *observed.PREFIXES)
