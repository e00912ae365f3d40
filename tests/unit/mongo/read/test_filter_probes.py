"""A hidden field that no document has is reported, however many collections are watched."""

from mnc.model import Namespace
from mnc.mongo.read.filter_probes import find_fields


class _Collections:
    """Answers as if every collection had documents with only these fields."""

    def __init__(self, *paths):
        self._paths = {"_id", *paths}
        self.queries = 0

    async def ask_source(self, has, path):
        self.queries += 1
        return path in self._paths


def _namespaces(count):
    return [Namespace(database="shop", collection=f"c{number}") for number in range(count)]


async def test_a_misspelt_field_of_the_last_of_many_collections_is_reported():
    """Its values would be published in the clear."""
    *others, last = _namespaces(100)
    fields = dict.fromkeys(others, ("email",)) | {last: ("email", "pasword")}
    assert await find_fields(_Collections("email"), fields) == {"email": True, "pasword": False}


async def test_the_search_for_a_field_is_bounded():
    """With thousands of tenants, `mnc check` would otherwise sample each of them."""
    collections = _Collections()
    await find_fields(collections, dict.fromkeys(_namespaces(1000), ("pasword",)))
    assert collections.queries == 40
