"""`mnc check` finds typos in the list of fields to hide, however many collections are watched."""

from mnc.model import Namespace
from mnc.mongo.filters.probes import find_fields


class _Collections:
    """Answers as if every collection had documents with only these fields."""

    def __init__(self, *paths):
        self._paths = {"_id", *paths}
        self.queries = 0

    async def ask_source(self, has_any, paths):
        self.queries += 1
        return not self._paths.isdisjoint(paths)


def _namespaces(count):
    return [Namespace(database="shop", collection=f"c{number}") for number in range(count)]


async def test_a_misspelt_hidden_field_is_detected_even_in_the_last_of_many_collections():
    """`mnc check` verifies that the fields configured to be hidden from events exist in MongoDB.

    If a typo such as `pasword` went unnoticed, the real `password` field would be published.
    """
    *others, last = _namespaces(100)
    fields = dict.fromkeys(others, ("email",)) | {last: ("email", "pasword")}
    assert await find_fields(_Collections("email"), fields) == {"email": True, "pasword": False}


async def test_checking_whether_a_hidden_field_exists_takes_a_bounded_number_of_queries():
    """`mnc check` samples collections to find typos in the list of fields to hide from events.

    For a field that none of 1,000 collections has, the search stops after 40 queries.
    """
    collections = _Collections()
    await find_fields(collections, dict.fromkeys(_namespaces(1000), ("pasword",)))
    assert collections.queries == 40


async def test_thousands_of_absent_fields_do_not_take_a_query_each():
    """A query for each would outlast `mnc check --timeout`, especially over a distance."""
    collections, paths = _Collections("field1234"), [f"field{number}" for number in range(3000)]
    found = await find_fields(collections, dict.fromkeys(_namespaces(1), paths))
    assert found == {it: it == "field1234" for it in paths}
    assert collections.queries < 30


async def test_fields_that_all_exist_take_one_query_each():
    """That is the usual case. One further query checks that the collection has documents."""
    paths = [f"field{number}" for number in range(6)]
    collections = _Collections(*paths)
    await find_fields(collections, dict.fromkeys(_namespaces(1), paths))
    assert collections.queries == 1 + len(paths)
