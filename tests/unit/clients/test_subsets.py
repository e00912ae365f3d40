"""A follower of a tenant, a partition or a document finds the events of the whole collection."""

import pytest
from generate.subset_vectors import records, views
from mnc_client.follower import Follower
from mnc_client.subsets import collection_event_filters, is_redundant


@pytest.mark.parametrize("vector", [*records()], ids=lambda it: it["subject"])
def test_only_a_filter_that_selects_documents_needs_further_filters(vector):
    events, subject = vector["events"], vector["subject"]
    found = collection_event_filters(events, subject, is_subset=vector["isSubset"])
    assert found == [*vector["filters"]]


@pytest.mark.parametrize("vector", [*views()], ids=lambda it: it["subject"])
def test_only_a_reader_of_all_tenants_skips_their_views(vector):
    assert is_redundant(vector["headers"], vector["subject"]) == vector["isRedundant"]


def test_an_offset_in_the_place_of_the_subject_is_rejected():
    """`follow(js, "cs", offset)` would otherwise wait for ever."""
    with pytest.raises(ValueError, match="pass it as `position`"):
        Follower(None, "cs", "7@1700000000", "", complete=False, from_now=False)
