"""Which checkpoints are obsolete after mnc has retired (stopped tracking) dropped collections."""

from dataclasses import replace

import pytest
from tests.fakes.values import DATABASE, ns, token

from mnc.model import ALL_DATABASES, Namespace
from mnc.position.retirement import RetirementRecord, recent_after

_RECORD = RetirementRecord(
    database=DATABASE,
    token=token(5),
    included=("tenant_.*",),
    excluded=("tenant_old",),
    kept=frozenset({ns("tenant_1")}),
)


@pytest.mark.parametrize(
    ("name", "found_after", "is_obsolete"),
    [
        pytest.param("tenant_2", None, True, id="retired"),
        pytest.param("tenant_2", token(3), True, id="retired again"),
        pytest.param("tenant_2", token(5), False, id="recreated"),
        pytest.param("tenant_1", None, False, id="still watched"),
        pytest.param("tenant_old", None, False, id="excluded"),
        pytest.param("orders", None, False, id="not included"),
        pytest.param("crm.tenant_2", None, False, id="in another database"),
    ],
)
def test_a_checkpoint_is_obsolete_only_if_its_collection_was_dropped_and_retired(
    name, found_after, is_obsolete
):
    """`mnc` retires a dropped collection: after publishing the drop, it stops watching the name.

    Only then may the checkpoint be deleted. The checkpoint stays valid if the collection was
    recreated since, or if the configured globs merely don't select it, so that it can resume later.
    """
    assert _RECORD.is_obsolete(ns(name), found_after) == is_obsolete


def test_retiring_a_dropped_collection_does_not_affect_its_namesakes_in_other_databases():
    """`mnc` retires a dropped collection: it stops watching it and discards its checkpoint.

    Retiring `t_2.users` must not retire `t_1.users`, which is still watched, or `crm.users`,
    which the glob doesn't match.
    """
    record = replace(
        _RECORD,
        database=ALL_DATABASES,
        included=(r"t_.*\.users",),
        kept=frozenset({ns("t_1.users")}),
    )
    names = ("t_1.users", "t_2.users", "crm.users")
    assert [name for name in names if record.covers(ns(name))] == ["t_2.users"]


def test_the_list_of_released_collections_keeps_the_latest_thousand_without_duplicates():
    """`mnc` remembers the dropped collections that it has recently stopped watching ("retired").

    CLI commands use the list to distinguish such a collection from a misspelt name. A collection
    that is dropped a second time moves to the end of the list.
    """
    names = [Namespace("shop", f"tenant_{number:04}") for number in range(1001)]
    last = replace(_RECORD, recent=tuple(names[:1000]))
    assert recent_after(last, {names[0], names[1000]}) == (*names[2:1000], names[0], names[1000])
