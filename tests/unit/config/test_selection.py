"""Names, globs and exclusions select the same collections in Python and in MongoDB."""

import re
from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mnc.config import find_setting_warnings, load_settings, suspicious_entries
from mnc.config.collection import check_stream
from mnc.config.selection import (
    Selection,
    Selections,
    can_overlap,
    check_collection,
    check_database,
    check_entry,
    share_collections,
)
from mnc.model import ALL_DATABASES, Namespace


def _ns(key):
    return Namespace.of(key, home="shop")


def _select(*entries):
    return Selection.of(entries, database="shop", reserved=["tokens"])


def _all(*entries):
    return Selections.of(entries, home="shop", reserved=["tokens"])


@pytest.mark.parametrize(
    "name",
    [
        "tokens",
        "system.views",
        "system.buckets.weather",
        "a.system.b",
        "enxcol_.a.esc",
        "tmp.agg_out.7a22ddc5-a434-4ead-b3bd-4ed6be2f4430",
        "tmp.mr.a_0",
        "tmpLfwqw.renameCollection",
        "tmp9vNA6.convertToCapped.orders",
        "tmp9vNA6.convertToCapped.orders.a\nb",
        "tmp1g316.create",
        "tmp1g316.rename",
    ],
)
def test_globs_never_match_internal_collections(name):
    """`*` skips MongoDB's system and temporary collections, and mnc's checkpoint collection."""
    assert not _select("*").wants(Namespace("shop", name))


@pytest.mark.parametrize("entry", ["users", "u*", "*"])
def test_a_name_or_glob_for_one_database_does_not_match_in_another(entry):
    """`users`, `u*` and `*` for the database `shop` must not select `crm.users`."""
    assert _select(entry).wants(Namespace("shop", "users"))
    assert not _select(entry).wants(Namespace("crm", "users"))


@pytest.mark.parametrize(
    "entries",
    [["!a"], ["!*"], ["users", "!*"], ["users", "!u*"], ["crm.a", "!crm.*"], ["a", "!shop.a"]],
)
def test_a_watch_list_whose_exclusions_leave_no_collection_is_rejected(entries):
    """Examples are `users,!u*` and a list that has only exclusions."""
    with pytest.raises(ValueError, match="the exclusions"):
        _all(*entries)


@given(
    st.text("ab.*?é\n", min_size=1, max_size=6),
    st.text("ab.*?é\n", min_size=1, max_size=4),
    st.text("ab.é\n", min_size=1, max_size=6),
)
def test_collection_globs_match_like_shell_globs(glob, left_out, name):
    """Random globs and exclusions select the same names as Python's `fnmatch`."""
    chosen = Selection.of([glob + "*", f"!{left_out}"], database="shop")
    expected = fnmatchcase(name, glob + "*") and not fnmatchcase(name, left_out)
    assert chosen.wants(Namespace("shop", name)) == expected


@pytest.mark.parametrize(
    ("entries", "wanted", "unwanted"),
    [
        (["orders", "crm.users"], ["orders", "crm.users"], ["users", "crm.orders"]),
        (["users", "movies", "!users"], ["movies"], ["users"]),
        (["orders_*", "!orders_1"], ["orders_", "orders_1x"], ["orders", "xorders_1", "orders_1"]),
        (["*"], ["a", "shop.a.b", "shop.shop.a"], ["crm.a", "shop.tokens"]),
        # Names that merely resemble internal collections are selected.
        (["*"], ["systems", "system", "token", "tokens2"], ["tokens"]),
        (["*"], ["shop.tmp.agg_output", "shop.tmp9vNA6.created"], ["shop.tmp9vNA6.create"]),
        (["crm.*"], ["crm.a", "crm.a.b", "crm.crm.a"], ["a", "shop.crm.a", "crm2.a"]),
        (["crm.*"], ["crm.token"], ["crm.tokens"]),
        (["crm.lead_*", "!crm.lead_tmp"], ["crm.lead_1"], ["crm.lead_tmp", "lead_1"]),
        (["*", "crm.*", "!audit"], ["crm.audit"], ["audit"]),
        (["*", "crm.*", "!crm.audit"], ["audit"], ["crm.audit"]),
        (["shop.orders"], ["orders"], ["crm.orders"]),
        (["orders", "!shop.users", "*"], ["orders"], ["users"]),
        (["shop.orders.archive"], ["shop.orders.archive"], ["orders", "orders.archive"]),
        (["orders.archive"], ["orders.archive"], ["shop.orders.archive"]),
        (["crm.a.b*"], ["crm.a.b", "crm.a.bc"], ["crm.axb", "a.b"]),
        (["é.ü?"], ["é.üx"], ["é.ü", "üx"]),
        (["CRM.a"], ["CRM.a"], ["crm.a"]),
        (
            ["t_*.users"],
            ["t_1.users", "t_.users"],
            ["t_1.users2", "t_1.a.users", "users", "t.users"],
        ),
        (["*.users"], ["users", "crm.users"], ["crm.a.users", "admin.users", "config.users"]),
        (["t_?.a.*"], ["t_1.a.b", "t_1.a.b.c"], ["t_1.a", "t_11.a.b", "t_..a.b"]),
        (
            ["*.*"],
            ["a", "shop.a.b", "crm.a"],
            ["tokens", "crm.tokens", "crm.system.views", "local.a"],
        ),
        (["*.*"], ["crm.tmp"], ["crm.tmp1g316.rename", "crm.", "."]),
        (["*.*", "!t_test.*"], ["t_1.a"], ["t_test.a"]),
        (["*.*", "!audit_*"], ["a", "crm.audit_1"], ["audit_1"]),
        (["*.*", "!*.audit_*"], ["a"], ["audit_1", "crm.audit_1"]),
        (["*", "crm.*", "crm.b", "!*.b", "!c*.c"], ["a", "c", "crm.a"], ["b", "crm.b", "crm.c"]),
        (["t_*.users", "t_1.orders"], ["t_1.users", "t_1.orders"], ["t_2.orders"]),
    ],
)
def test_a_watch_list_can_select_collections_of_several_databases(entries, wanted, unwanted):
    """The part of an entry before the first dot is the database. Entries may be in any order."""
    for chosen in (_all(*entries), _all(*reversed(entries))):
        assert [key for key in wanted if not chosen.wants(_ns(key))] == []
        assert [key for key in unwanted if chosen.wants(_ns(key))] == []


def test_a_collection_listed_with_and_without_its_database_is_selected_once():
    """With `shop` as the default database, `orders` means the same as `shop.orders`."""
    chosen = _all("orders", "shop.orders", "shop.users", "shop.a.b", "crm.users", "crm.*")
    assert chosen.names == tuple(map(_ns, ["orders", "users", "shop.a.b", "crm.users"]))


def test_a_database_without_watched_collections_is_not_selected():
    """Such a database needs no change stream."""
    assert set(_all("orders", "crm.users", "!crm.*", "!hr.x").databases) == {"shop"}
    assert set(_all("crm.users").databases) == {"crm"}


def test_databases_that_a_glob_matches_share_a_change_stream():
    """With `t_*.users`, all matching databases are read through one deployment-wide change stream.

    A database that is listed by name, as in `crm.users`, gets its own change stream.
    """
    chosen = _all("orders", "crm.users", "crm.*", "t_*.users", "s*.a")
    assert chosen.named_databases == ("shop", "crm")
    assert {
        key: chosen.streaming_database(_ns(key)) for key in ("orders", "a", "crm.a", "t_1.users")
    } == {
        "orders": "shop",
        "a": ALL_DATABASES,
        "crm.a": "crm",
        "t_1.users": ALL_DATABASES,
    }


@pytest.mark.parametrize(
    ("entry", "problem"),
    [
        ("", "the collection name is empty"),
        ("a.", "the collection name is empty"),
        ("!", "can't match any valid collection name"),
        ("!a.", "can't match any valid collection name"),
        ("a$*", "can't match any valid collection name"),
        ("!a$", "can't match any valid collection name"),
        ("shop.system.*", "can't match any valid collection name"),
        ("\0*", "can't match any valid collection name"),
        ("x*" * 130, "can't match any valid collection name"),
        (".*", "is not a valid database name"),
        ("a b.c", "is not a valid database name"),
        ("crm.!users", "put it first"),
        ("crm_*.!users", "put it first"),
        ("cr/m_*.users", "is not a valid database name"),
        ("a/b.c", "'a/b' is not a valid database name"),
        (f"{'x' * 64}.a", "is not a valid database name"),
        ("admin.users", "change streams on the database 'admin'"),
        ("local.x", "change streams on the database 'local'"),
        (f"crm.{'x' * 252}", "longer than 255 bytes together"),
    ],
)
def test_an_invalid_watch_list_entry_gets_a_clear_error(entry, problem):
    """Examples are an empty name, an invalid database name, and a misplaced `!`."""
    with pytest.raises(ValueError, match=re.escape(problem)):
        check_entry(entry, home="shop")


@pytest.mark.parametrize(
    ("check", "names"),
    [
        (check_database, ["shop", "a*b", "é", "a:b", "x" * 63]),
        (check_collection, ["users", "a..b", "a.", " a", "é", "a/b", 'a"b', "tab\tx", "systemx.y"]),
        (check_stream, ["cs", "shop-1_b", "é", "x" * 255, "a:b", "a$b"]),
    ],
)
def test_unusual_names_that_mongodb_and_nats_allow_are_accepted(check, names):
    """Nobody has to rename a collection or a stream for mnc."""
    assert [check(name) for name in names] == names


_ILLEGAL = {
    check_database: [
        *("", "a b", "a.b", "a$b", "a/b", "a\\b", 'a"b', "a\0b", "x" * 64, "é" * 32),
        *("admin", "config", "local"),  # without change streams
    ],
    check_collection: [
        *("", ".a", "a$b", "$a", "a\0b", "x" * 255),
        *("system.foo", "system.views", "a.system.b"),  # without events
        *("users*", "*", "user?"),  # they would look like names that match nothing
    ],
    check_stream: [
        *("", "a.b", "a b", "a*", ">", "a/b", "a\\b", "a\tb", "a\x7f", "x" * 256),
        *("$JS", "_INBOX", "OBJ_a"),  # reserved by NATS
    ],
}


@pytest.mark.parametrize(
    ("check", "name"), [(check, name) for check, names in _ILLEGAL.items() for name in names]
)
def test_invalid_database_collection_and_stream_names_are_rejected(check, name):
    """Such names would break subjects, or cause a failure only when the first event arrives."""
    with pytest.raises(ValueError, match=r"."):
        check(name)


_NAMES = {"shop": ["users", "my users", "fs.files", "fs.chunks"], "crm": ["leads"]}


def _remedies(*entries):
    selections = Selections.of(entries, home="shop")
    return [
        found.remedy for found in suspicious_entries(selections, lambda name: _NAMES.get(name, []))
    ]


@pytest.mark.parametrize(
    ("entry", "remedy"),
    [
        ("users; movies", "separate names by commas: users,movies"),
        ("orders_* users", "separate names by commas: orders_*,users"),
        ("[users]", "separate names by commas: users"),
        ("fs.files", "write shop.fs.files"),
        ("fs.*", "write shop.fs.*"),
    ],
)
def test_a_miswritten_watch_list_entry_gets_a_suggested_fix(entry, remedy):
    """Examples are a semicolon instead of a comma, and `fs.files` without its database."""
    assert _remedies("users", entry) == [remedy]


@pytest.mark.parametrize("entry", ["movies", "my users", "my*", "crm.orders", "erp.orders", "s*"])
def test_plausible_watch_list_entries_cause_no_warning(entry):
    """Each entry refers to a collection that exists or may be created later."""
    assert _remedies("users", entry) == []


def test_a_watch_list_entry_with_a_space_is_only_a_possible_mistake():
    """`my orders` in MONGO_WATCH_COLLECTIONS may lack a comma, or may be a real collection name.

    Here no collection `my` or `orders` exists to suggest a missing comma, so the entry is flagged
    as uncertain.
    """
    found = suspicious_entries(
        Selections.of(["my orders", "my users2"], home="shop"), _NAMES.__getitem__
    )
    assert [each.is_sure for each in found] == [False, False]


_ENVIRON = {"MONGO_URI": "mongodb://host/shop?replicaSet=rs0"}


def _warnings(tmp_path, text, **environ):
    path = tmp_path / "mnc.toml"
    path.write_text(text)
    environ = {**_ENVIRON, "MNC_CONFIG": str(path), **environ}
    return [(it.kind, it.problem) for it in find_setting_warnings(environ, load_settings(environ))]


def test_a_warning_names_a_toml_key_that_the_environment_overrides(tmp_path):
    """A leftover environment variable would otherwise take precedence unnoticed."""
    text = 'mongo_watch_collections = "orders"\nnats_stream_name = "cs"\n'
    assert _warnings(tmp_path, text) == []
    (found,) = _warnings(tmp_path, text, MONGO_WATCH_COLLECTIONS="users")
    assert found[0] == "overridden"
    assert "mongo_watch_collections" in found[1]


@pytest.mark.parametrize(("match", "is_used"), [("users", False), ("tenant_*.users", True)])
def test_a_config_section_that_matches_no_watched_collection_causes_a_warning(
    tmp_path, match, is_used
):
    """The section may be meant to hide a field, which would then be published."""
    text = f'mongo_watch_collections = "tenant_*.users"\n[[collections]]\nmatch = "{match}"\n'
    assert [kind for kind, _ in _warnings(tmp_path, text)] == ([] if is_used else ["section"])


@pytest.mark.parametrize(
    ("one", "other", "overlap"),
    [
        ("users", "users", True),
        ("users", "shop.users", True),
        ("users", "crm.users", False),
        ("audit_*", "*_log", True),
        ("audit_*", "log_*", False),
        ("order_?", "order_10", False),
        ("order_??", "*_10", True),
        ("tenant_?.*", "tenant_a.orders", True),
        ("*", "*.users", True),
        ("!users", "users", False),
    ],
)
def test_globs_overlap_if_a_collection_could_match_both(one, other, overlap):
    """`audit_*` and `*_log` overlap, whether or not a collection such as `audit_log` exists yet.

    mnc uses this comparison, for example, to warn about a `[[collections]]` section that can't
    match any watched collection.
    """
    assert can_overlap([one], [other], home="shop") is overlap
    assert can_overlap([other], [one], home="shop") is overlap


def test_a_collection_matching_two_globs_is_discovered_by_only_one_change_stream():
    """`shop.b_1` matches both `b_*` in the database `shop`, and `*.b_*` in all databases.

    Each of these globs has its own change stream that looks for new collections. Only the
    deployment-wide one tracks `shop.b_1`, so the two can't disagree about whether the collection
    exists.
    """
    selections = Selections.of(["a_*", "b_*", "b_named", "*.b_*"], home="shop")
    own, everywhere = selections.searched("shop"), selections.searched("")
    a_1, b_1 = _ns("a_1"), _ns("b_1")
    assert (own.wants(a_1), own.wants(b_1), everywhere.wants(b_1)) == (True, False, True)
    assert everywhere.names == (_ns("b_named"),)
    found = [selections.searched_in(_ns(key)) for key in ("a_1", "b_1", "crm.b_1", "b_named", "c")]
    assert found == ["shop", "", "", None, None]


def test_matching_a_collection_does_not_scan_the_whole_watch_list():
    """Each collection that mnc finds is matched against a list that may have thousands of names."""
    compared = []

    class Name(str):
        __slots__ = ()
        __hash__ = str.__hash__

        def __eq__(self, other):
            compared.append(other)
            return super().__eq__(other)

    selection = _select(*(f"listed_{number}" for number in range(100)), "orders_*")
    assert selection.wants(Namespace("shop", Name("orders_1")))
    assert not compared


@pytest.mark.parametrize(
    ("one", "other", "is_shared"),
    [
        ("users,carts", "shop.users,orders", True),
        ("users", "orders,crm.users", False),
        ("*", "orders", True),
        ("*,!orders", "orders", False),
        ("*,!order*", "orders_*", False),
        ("*,!orders_1", "orders_*", True),
        ("tenant_*.users", "tenant_1.*", True),
    ],
)
def test_lists_share_no_collection_that_one_of_them_excludes(one, other, is_shared):
    lists = one.split(","), other.split(",")
    assert share_collections(*lists, home="shop") == is_shared
    assert share_collections(*reversed(lists), home="shop") == is_shared


def test_the_expressions_that_discovery_stores_are_spelt_as_in_earlier_releases():
    """Otherwise `mnc wait` takes a leader of another version for one with other globs."""
    selection = Selections.of(["tenant_*"], home="shop").searched("shop")
    assert selection.included == (r"(?s)^(?:tenant_.*)(?!.)",)
    (excluded,) = selection.excluded
    assert excluded == (
        r"(?s)^(?:|(?:.*\.)?system\..*|enxcol_\..*|tmp\.agg_out\..*|tmp\.mr\..*|"
        r"tmp[A-Za-z0-9]{5}\.(?:renameCollection|convertToCapped\..*|create|rename))(?!.)"
    )
