"""A snapshot or a rewind names exactly the workers that read its collections."""

import pytest
from tests.unit.workers.listings import SETTINGS, listed

from mnc.workers.audience import collection_filter


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, ["users"]),
        ({"subject": "cs.>", "notes": {"mnc.collection": "ord*"}}, ["orders"]),
        ({"subject": "cs.>", "is_plain": True}, ["users", "orders"]),
    ],
)
def test_a_worker_reads_what_passes_both_its_filter_and_its_globs(facts, expected):
    reads = collection_filter(listed(**facts), SETTINGS, SETTINGS.subjects_of("cs"))
    assert [it for it in ("users", "orders") if reads(SETTINGS.namespace_of(it))] == expected
