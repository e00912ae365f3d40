"""The index never omits an entry that matches, and spares its callers most of the others."""

from hypothesis import given
from hypothesis import strategies as st

from mnc.config.glob_index import GlobIndex
from mnc.config.selection import Selections, can_overlap
from mnc.model import Namespace

_PART = st.text("ab*?", min_size=1, max_size=3)
_ENTRY = st.lists(_PART, min_size=1, max_size=3).map(".".join)
_NAME = st.text("ab", min_size=1, max_size=3)


def _index(entries):
    return GlobIndex(((entry, entry) for entry in entries), home="a")


@given(st.lists(_ENTRY, unique=True), _NAME, st.lists(_NAME, min_size=1, max_size=2))
def test_every_matching_entry_is_a_candidate_in_its_order(entries, database, parts):
    namespace = Namespace(database, ".".join(parts))

    def matching(among):
        return [it for it in among if Selections.of([it], home="a").wants(namespace)]

    assert matching(_index(entries).may_match(namespace)) == matching(entries)


@given(st.lists(_ENTRY, unique=True), _ENTRY)
def test_every_overlapping_entry_is_a_candidate_in_its_order(entries, other):
    def overlapping(among):
        return [it for it in among if can_overlap([it], [other], home="a")]

    assert overlapping(_index(entries).may_overlap(other)) == overlapping(entries)


def test_other_tenants_are_not_candidates():
    index = _index([*(f"t{it}_*.users" for it in range(100)), "*.orders", "*.*", "t7_eu.users"])
    expected = ["t7_*.users", "*.*", "t7_eu.users"]
    assert index.may_match(Namespace("t7_eu", "users")) == expected
    assert index.may_overlap("t7_e?.*s") == [expected[0], "*.orders", *expected[1:]]
