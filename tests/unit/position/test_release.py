"""Which checkpoints a release record makes obsolete."""

import pytest
from tests.fakes.values import token

from mnc.position.release import ReleaseRecord

_RECORD = ReleaseRecord(
    token=token(5), included=("tenant_.*",), excluded=("tenant_old",), kept=frozenset({"tenant_1"})
)


@pytest.mark.parametrize(
    ("name", "found_after", "is_obsolete"),
    [
        pytest.param("tenant_2", None, True, id="released"),
        pytest.param("tenant_2", token(3), True, id="released again"),
        pytest.param("tenant_2", token(5), False, id="recreated"),
        pytest.param("tenant_1", None, False, id="still watched"),
        pytest.param("tenant_old", None, False, id="excluded"),
        pytest.param("orders", None, False, id="not included"),
    ],
)
def test_only_the_checkpoint_of_a_released_collection_is_obsolete(name, found_after, is_obsolete):
    """A collection that the globs left out continues from its checkpoint when it is added again."""
    assert _RECORD.is_obsolete(name, found_after) == is_obsolete
