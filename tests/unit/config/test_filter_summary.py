"""The status shows each collection's filters, without the values that may be confidential."""

from tests.stage.single_instance import watching

from mnc.config.filter_summary import filter_summary


def test_values_are_shown_only_on_request_and_within_a_limit():
    query = {"ssn": {"$nin": ["$2b$1", *range(999)]}, "gone": None, "$expr": {"$eq": ["$a", True]}}
    own = watching("users", mongo_query=query, mongo_ignore_updates_of="a,b")
    assert filter_summary(own, shows_values=False) == {
        "MONGO_QUERY": '{"ssn":{"$nin":["…",…]},"gone":null,"$expr":{"$eq":["$a",true]}}',
        "MONGO_IGNORE_UPDATES_OF": "a,b",
    }
    assert filter_summary(own, shows_values=True)["MONGO_QUERY"] == f"{own.mongo_query[:200]}…"
