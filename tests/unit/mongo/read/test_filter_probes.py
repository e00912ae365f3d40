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


async def test_a_misspelt_hidden_field_is_detected_even_in_the_last_of_many_collections():
    """If the typo went unnoticed, the field that was meant to be hidden would be published."""
    *others, last = _namespaces(100)
    fields = dict.fromkeys(others, ("email",)) | {last: ("email", "pasword")}
    assert await find_fields(_Collections("email"), fields) == {"email": True, "pasword": False}


async def test_checking_whether_a_hidden_field_exists_takes_a_bounded_number_of_queries():
    """With thousands of collections, `mnc check` would otherwise sample every one of them."""
    collections = _Collections()
    await find_fields(collections, dict.fromkeys(_namespaces(1000), ("pasword",)))
    assert collections.queries == 40
