"""Which checkpoints a release record makes obsolete."""

from dataclasses import replace

import pytest
from tests.fakes.values import DATABASE, ns, token

from mnc.model import ALL_DATABASES, Namespace
from mnc.position.release import ReleaseRecord, recent_after

_RECORD = ReleaseRecord(
    database=DATABASE,
    token=token(5),
    included=("tenant_.*",),
    excluded=("tenant_old",),
    kept=frozenset({ns("tenant_1")}),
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
        pytest.param("crm.tenant_2", None, False, id="in another database"),
    ],
)
def test_only_the_checkpoint_of_a_released_collection_is_obsolete(name, found_after, is_obsolete):
    """A collection that the globs left out continues from its checkpoint when it is added again."""
    assert _RECORD.is_obsolete(ns(name), found_after) == is_obsolete


def test_a_record_of_all_databases_tells_collections_of_the_same_name_apart():
    """One tenant's `users` may be released while another's is still watched."""
    record = replace(
        _RECORD,
        database=ALL_DATABASES,
        included=(r"t_.*\.users",),
        kept=frozenset({ns("t_1.users")}),
    )
    names = ("t_1.users", "t_2.users", "crm.users")
    assert [name for name in names if record.covers(ns(name))] == ["t_2.users"]


def test_a_record_lists_only_the_latest_released_collections_each_once():
    names = [Namespace("shop", f"tenant_{number:04}") for number in range(1001)]
    last = replace(_RECORD, recent=tuple(names[:1000]))
    assert recent_after(last, {names[0], names[1000]}) == (*names[2:1000], names[0], names[1000])
