"""Typed rows obey Postgres' rules for privileges, and a change costs what it changes."""

from random import Random
from uuid import uuid4

import psycopg
import pytest
from bson import Decimal128
from mnc_postgres.views import keeper
from tests.integration.sink.shop import shop
from tests.support.postgres import is_postgres_before

__all__ = ["shop"]

_TYPED_TABLES = """select oid::regclass::text from pg_class
where relkind = 'r' and relname ~ '^mnc_(typed|pending)_' and relname <> 'mnc_typed_states'"""


@pytest.fixture
def make_role(shop, postgres):
    """Create a role, run statements in which `{0}` is its name, and return its name and URL."""

    def make(statements="select"):
        name, database = f"role_{uuid4().hex[:12]}", shop.db.info.dbname
        postgres.query(f"create role {name} login password 'secret'")
        postgres.query(statements.format(name), database)
        return name, postgres.url(f"{name}:secret", database)

    return make


def _count(url, relation):
    """Return how many rows a user can read."""
    with psycopg.connect(url) as connection:
        try:
            return connection.execute(f"select count(*) from {relation}").fetchone()[0]
        except psycopg.errors.InsufficientPrivilege:
            return 0


def _readable_typed_rows(shop, url):
    """Leave a pending key, and return how many rows a user can read in all four typed tables."""
    shop.write({"unplanned": 1})
    tables = [name for (name,) in shop.query(_TYPED_TABLES)]
    assert [_count(shop.url, it) > 0 for it in tables] == [True] * 4
    return sum(_count(url, it) for it in tables)


def test_default_privileges_never_apply_to_typed_rows(shop, make_role):
    _, url = make_role("alter default privileges for role tenant grant select on tables to {0}")
    shop.write({"tags": ["a"]})
    shop.step()  # creates the tables
    shop.write({"tags": ["b"]})
    assert _readable_typed_rows(shop, url) == 0


def test_a_later_grant_on_all_tables_is_revoked_from_typed_rows(shop, make_role):
    shop.keep({"tags": ["a"]})
    _, url = make_role("grant select on all tables in schema public to {0} with grant option")
    shop.keep()
    assert (_readable_typed_rows(shop, url), _count(url, "orders")) == (0, 2)


def test_pg_read_all_data_only_reads_typed_rows_until_the_table_has_row_level_security(
    shop, make_role
):
    """A backup with that role has to keep working."""
    _, url = make_role("grant pg_read_all_data to {0}")
    shop.keep({"tags": ["a"]})
    assert _count(url, "mnc_typed_orders") == 1
    shop.db.execute("alter table orders enable row level security")
    shop.keep()
    assert (_readable_typed_rows(shop, url), len(shop.rows())) == (0, 2)


@pytest.mark.skipif(is_postgres_before(15), reason="views have no security_invoker")
def test_the_tables_policy_applies_to_a_view_with_security_invoker(shop, make_role):
    shop.keep({"_id": 1, "tags": ["a"]}, {"_id": 2})
    _, url = make_role("""grant usage on schema analytics to {0};
    grant select on orders, analytics.orders to {0}; alter table orders enable row level security;
    create policy own on orders using (id = '1'); alter view analytics.orders set (security_invoker)
    """)
    shop.keep({"_id": 3, "new": 1})
    assert (_count(url, "analytics.orders"), shop.rows()[2]) == (1, {"_id": 3, "new": 1})
    assert (shop.stored_views(), shop.is_current()) == (["orders__tags"], True)
    shop.db.execute("alter view analytics.orders set (security_invoker = off)")
    shop.keep()
    assert shop.stored_views() == ["orders", "orders__tags"]


@pytest.mark.skipif(is_postgres_before(15), reason="views have no security_invoker")
def test_the_view_of_a_new_array_inherits_security_invoker(shop, make_role):
    shop.keep({"_id": 1}, {"_id": 2})
    _, url = make_role("""grant usage on schema analytics to {0}; grant select on orders to {0};
    alter default privileges for role tenant in schema analytics grant select on tables to {0};
    alter table orders enable row level security; create policy own on orders using (id = '1');
    alter view analytics.orders set (security_invoker)""")
    shop.keep({"_id": 1, "cards": ["a"]}, {"_id": 2, "cards": ["b"]})
    assert (_count(url, "analytics.orders__cards"), len(shop.rows("orders__cards"))) == (1, 2)
    assert shop.is_current()


def test_the_views_follow_a_role_that_begins_to_skip_ordinary_triggers(shop, make_role, postgres):
    """The keeper's own session is older than the setting."""
    name, url = make_role("grant tenant to {0}")
    shop.keep({"_id": 1})
    shop.log_in(url)
    shop.keep()
    postgres.query(f"alter role {name} set session_replication_role = replica")
    with psycopg.connect(url, autocommit=True) as writer:
        writer.execute("""insert into orders values ('2', '{"_id": 2}', 2)""")
        shop.keep()
        writer.execute("""insert into orders values ('3', '{"_id": 3}', 3)""")
    assert (shop.stored_views(), len(shop.rows())) == (["orders"], 3)


def test_views_that_have_frozen_for_a_replica_role_are_repaired(shop, make_role):
    shop.keep({"_id": 1})
    _, url = make_role("grant tenant to {0}; alter role {0} set session_replication_role = replica")
    shop.log_in(url)
    shop.keep({"_id": 2})
    shop.write({"_id": 3})
    assert (shop.stored_views(), len(shop.rows())) == (["orders"], 3)


def test_a_replica_role_that_does_not_own_the_table_gets_views_that_convert(
    shop, make_role, caplog
):
    name, url = make_role("""grant all on orders, orders_progress to {0};
    create schema analytics authorization {0}; grant create on schema public to {0};
    grant {0} to tenant; alter role {0} set session_replication_role = replica""")
    shop.log_in(url)
    shop.keep({"_id": 1})
    shop.write({"_id": 2})
    assert (shop.stored_views(), len(shop.rows())) == ([], 2)
    assert "make the user the owner" in caplog.text
    shop.db.execute(f"alter table orders owner to {name}")
    shop.start()
    shop.keep()
    assert shop.stored_views() == ["orders"]


def test_a_rotated_login_creates_typed_rows_and_views_for_the_first_user(shop, make_role, caplog):
    """So the triggers may write them, default privileges apply, and the login can rotate back."""
    shop.keep({"_id": 1})
    _, analyst = make_role("""grant usage on schema analytics to {0};
    alter default privileges for role tenant in schema analytics grant select on tables to {0}""")
    shop.log_in(make_role("grant tenant to {0}")[1])
    shop.keep({"_id": 2, "items": [{"a": 1}]})
    shop.write({"_id": 3, "items": [{"a": 2}]})
    assert shop.stored_views() == ["orders", "orders__items"]
    assert _count(analyst, "analytics.orders__items") == 2
    shop.log_in(shop.url)
    shop.keep({"_id": 4, "items": [{"b": 3}]})
    assert (shop.rows("orders__items")[2]["b"], "WARNING" in caplog.text) == (3, False)


def test_a_login_that_sets_its_role_leaves_new_collections_to_the_first_user(shop, make_role):
    shop.log_in(make_role("grant tenant to {0}; alter role {0} set role tenant")[1])
    shop.start("users")
    shop.keep({"tags": ["a"]})
    owners = """select distinct relowner::regrole::text from pg_class
    where relnamespace in ('public'::regnamespace, 'analytics'::regnamespace)"""
    assert shop.query(owners) == [("tenant",)]


def _rewritten(shop, table, document):
    """Write a document, and return the `_row_id` of each typed row that is written for that."""
    query = f"select _row_id, xmin::text from mnc_typed_{table}"
    before = shop.query(query)
    shop.write(document)
    return sorted(row_id for row_id, _ in {*shop.query(query)} - {*before})


def test_an_update_only_writes_the_elements_that_differ(shop):
    one, same_one = Decimal128("1.0"), Decimal128("1.00")
    order = {"_id": 1, "seen": 0, "items": [{"n": one, "tags": ["a"]}, {"n": 2, "tags": ["b"]}]}
    shop.keep(order)
    first, second = order["items"]
    for table, change, rewritten in (
        ("orders__items", {"seen": 1}, []),
        ("orders__items", {"items": [first, second, {"n": 3}]}, ["1/2"]),
        ("orders__items", {"items": [first | {"n": same_one}, second]}, ["1/0"]),
        ("orders__items__tags", {"items": [first, second | {"tags": ["b", "c"]}]}, ["1/1/1"]),
        ("orders__items", {"items": [second]}, ["1/0"]),
        ("orders__items", {"items": None}, []),
    ):
        assert _rewritten(shop, table, order | change) == rewritten
        assert shop.check().losses == []


def test_a_number_that_only_changes_its_scale_is_written(shop):
    """`jsonb` considers 1.0 and 1.00 equal."""
    shop.keep({"_id": 1, "prices": [1.0]})
    shop.db.execute("""update orders set document = '{"_id": 1, "prices": [1.00]}'""")
    assert shop.query("select value::text from analytics.orders__prices") == [("1.00",)]


def test_an_update_does_not_convert_an_unchanged_array(shop):
    shop.keep({"_id": 1, "seen": 0, "tags": ["a"]})
    with psycopg.connect(shop.url) as other:
        other.execute("lock table mnc_typed_orders__tags in share mode")
        shop.write({"_id": 1, "seen": 1, "tags": ["a"]})
    assert shop.stored_views() == ["orders", "orders__tags"]


def test_an_unchanged_array_still_gets_the_columns_that_it_was_waiting_for(shop):
    shop.keep({"_id": 1, "seen": 0, "items": [{"a": 1}]})
    for seen in 1, 2:
        shop.write({"_id": 1, "seen": seen, "items": [{"b": 2}]})
    shop.keep()
    assert shop.rows("orders__items")[0]["b"] == 2


def test_an_update_does_not_write_a_large_unchanged_value_again(shop):
    rng = Random(0)
    order = {
        "_id": 1,
        "body": rng.randbytes(9000).hex(),
        "vector": [rng.random() for _ in range(999)],
    }
    shop.keep(order | {"seen": 0})
    ((toast,),) = shop.query(
        "select reltoastrelid::regclass::text from pg_class where relname = 'mnc_typed_orders'"
    )
    size = f"select pg_relation_size(oid) from pg_class where oid::regclass::text = '{toast}'"
    before = shop.query(size)
    shop.write(order | {"seen": 1})
    assert (shop.query(size), shop.rows()) == (before, [order | {"seen": 1}])
    assert before > [(20_000,)]


def test_documents_that_swap_values_of_a_unique_index_on_typed_rows_get_their_rows_back(shop):
    shop.keep({"_id": 1, "n": 1}, {"_id": 2, "n": 2})
    shop.db.execute("create unique index on mnc_typed_orders (n)")
    shop.keep({"_id": 1, "n": 2}, {"_id": 2, "n": 1})
    assert (shop.stored_views(), shop.check().losses) == (["orders"], [])


def test_every_element_has_the_seq_and_the_time_of_its_document(shop):
    """A model with the key `_parent_id` replaces all elements of a document with those it reads."""
    order = {"_id": 1, "items": [{"tags": ["a"]}, {"tags": ["b"]}]}
    shop.keep(order)
    shop.write(order | {"items": [*order["items"], {"tags": ["c"]}]})
    expected = shop.query("select _seq, _synced_at from analytics.orders") * 3
    for view in "orders__items", "orders__items__tags":
        assert shop.query(f"select _seq, _synced_at from analytics.{view}") == expected
    assert "Join" not in str(shop.query("explain select value from analytics.orders__items__tags"))


def test_a_first_load_only_inserts_and_an_update_still_reaches_every_element(shop):
    order = {"_id": 1, "keys": 1, "are_new": 2, "items": [{"misfits": ["a"], "synced_at": 3}]}
    shop.keep(order)
    ((versions,),) = shop.query(f"{_TYPED_TABLES} and relname ~ '_versions_'")
    for count in 0, 1:
        assert (_count(shop.url, versions), shop.check().losses) == (count, [])
        expected = shop.query("select _seq, _synced_at from analytics.orders")
        for view in "orders__items", "orders__items__misfits":
            assert shop.query(f"select _seq, _synced_at from analytics.{view}") == expected
        shop.write(order | {"keys": 2})


def test_a_first_load_finds_the_fields_that_its_sample_has_missed(shop, monkeypatch):
    async def first_key(*_):
        return ["1"]

    monkeypatch.setattr(keeper, "sample_keys", first_key)
    shop.keep(
        {"_id": 1, "items": [{"a": 1}]}, {"_id": 2, "rare": 2}, {"_id": 3, "items": [{"b": 3}]}
    )
    assert (shop.rows()[1]["rare"], shop.rows("orders__items")[1]["b"]) == (2, 3)


@pytest.mark.parametrize("view", ["orders", "orders__tags"])
def test_a_dropped_view_is_filled_again_beside_the_rows_of_the_others(shop, view):
    shop.keep({"_id": 1, "tags": ["a", "b"]})
    shop.db.execute(f"drop view analytics.{view}")
    shop.keep()
    assert shop.stored_views() == ["orders", "orders__tags"]
    assert (shop.rows(), len(shop.rows("orders__tags"))) == ([{"_id": 1}], 2)


@pytest.mark.parametrize("chosen", [None, "pglz"])
def test_large_values_are_compressed_with_lz4_unless_the_user_has_chosen(shop, chosen):
    """Postgres may have been built without lz4."""
    ((methods,),) = shop.query("select enumvals from pg_settings where name ~ 'toast_compression'")
    expected = chosen or ("lz4" if "lz4" in methods else "pglz")
    if chosen:
        database = shop.db.info.dbname
        shop.db.execute(f"alter database {database} set default_toast_compression = {chosen}")
        shop.log_in(shop.url)
    shop.keep({"body": "some words " * 1000})
    query = "select pg_column_compression(document), pg_column_compression(body)"
    assert shop.query(f"{query} from orders, mnc_typed_orders") == [(expected, expected)]
