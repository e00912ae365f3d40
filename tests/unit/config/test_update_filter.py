"""No list of fields drops an update that may make a document start or stop matching the query."""

import pytest

from mnc.config.update_filter import UpdateFilter


@pytest.mark.parametrize("lists", [{"watched": ("name",)}, {"ignored": ("pay",)}], ids=str)
def test_an_update_of_a_queried_field_or_of_its_parent_always_passes(lists):
    """MongoDB reports `$set: {pay: {...}}` under the parent's name alone."""
    updates = UpdateFilter(queried=("pay.state",), **lists)
    paths = ["pay", "pay.0", "pay.state", "pay.0.state", "pay.state.code"]
    assert [*filter(updates.passes, [*paths, "pay.method", "pay.states"])] == paths
