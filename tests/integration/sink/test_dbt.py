"""The manual's dbt models miss no change, and analysts can tell how current their views are.

The tests render the manual's templates themselves, and run them as dbt's `delete+insert` does.
"""

import json
import re
from datetime import UTC, datetime

import psycopg
import pytest
from bson import ObjectId
from mnc_postgres.progress_row import withhold_complete
from mnc_postgres.views import keeper, typed_rows
from tests.integration.sink.shop import shop
from tests.support.manual import code_blocks

__all__ = ["shop"]

_ONE_SOURCE, _TWO_SOURCES, _FRESHNESS = code_blocks("postgres.md", "dbt")


class _Model:
    """An incremental model in the table `model`, with `on_schema_change='append_new_columns'`."""

    def __init__(self, shop, template):
        text = re.sub(r"{{ source\('(\w+)', '(\w+)'\) }}", r"\1.\2", template)
        self._key, self._hook, self._query = re.fullmatch(
            r'(?s).*unique_key=.(\w+).*post_hook="(.*?)"\) }}(.*)',
            text.replace("{{ this }}", "model"),
        ).groups()
        self._db = shop.db
        self._db.execute(f"create table model as {re.sub('(?s){% if.*', '', self._query)}")

    def run(self):
        """Return how many rows were merged."""
        db, key, query = self._db, self._key, re.sub("{%.*?%}", "", self._query)
        count = db.execute(f"create table new as {query}", prepare=False).rowcount
        columns = db.execute(
            "select attname, atttypid::regtype::text from pg_attribute"
            " where attrelid = 'new'::regclass and attnum > 0"
        ).fetchall()
        for name, kind in columns:
            db.execute(f"alter table model add if not exists {name} {kind}")
        db.execute(f"""delete from model where {key} in (select {key} from new);
        insert into model ({", ".join(name for name, _ in columns)}) table new;
        drop table new; {self._hook}""")
        return count


@pytest.mark.parametrize("is_stored", [True, False])
def test_the_manuals_model_follows_ids_of_two_types_and_a_recreated_stream(shop, is_stored):
    shop.keep(*({"_id": it, "status": "new", "total": 1} for it in (1, 2, 3, ObjectId())))
    model = _Model(shop, _ONE_SOURCE)
    if not is_stored:
        shop.db.execute("alter table mnc_typed_orders add check (status = 'new')")
    shop.db.execute(
        """update orders set seq = 1, document = document || '{"status": "paid"}' where id = '2'"""
    )
    shop.write(deleted=[3])
    assert model.run() == (1 if is_stored else 3)
    assert sorted(shop.query("select status from model")) == [("new",), ("new",), ("paid",)]


def test_a_model_gets_a_change_whose_transaction_began_before_its_last_run(shop):
    shop.keep(*({"_id": it, "status": "new", "total": 1} for it in (1, 2)))
    model = _Model(shop, _ONE_SOURCE)
    with psycopg.connect(shop.url) as slow:
        slow.execute("select")
        shop.write({"_id": 2, "status": "paid", "total": 1})
        model.run()
        slow.execute(
            """update orders set document = document || '{"status": "paid"}' where id = '1'"""
        )
    model.run()
    assert shop.query("select status from model") == [("paid",), ("paid",)]


@pytest.mark.parametrize("view", ["orders", "orders__items"])
def test_a_model_of_all_columns_gets_the_values_of_a_new_column(shop, monkeypatch, view):
    """The model runs after each step, and the sink restarts once the view shows the column."""
    monkeypatch.setattr(typed_rows, "_FILL_ROWS", 2)
    shop.keep(*({"_id": it, "items": [{"n": 1}]} for it in range(9)))
    template = re.sub("select _row_id.* from {{ s", "select * from {{ s", _ONE_SOURCE)
    model = _Model(shop, template.replace("orders", view))
    untouched = f"select _synced_at from analytics.{view} where _row_id ~ '^8'"
    before = shop.query(untouched)
    with psycopg.connect(shop.url) as report:
        report.execute("set transaction isolation level repeatable read; select 1")
        for name in "first", "second":
            shop.keep(
                *(
                    {"_id": it, "first": 1, name: 1, "items": [{"first": 1, name: 1}]}
                    for it in range(5 if name == "first" else 2)
                )
            )
            model.run()
    while "first" not in dict(shop.columns()[view]):
        shop.step()
    shop.start()
    while shop.views.phase is not keeper.Phase.CURRENT:
        model.run()
        shop.step()
    model.run()
    assert shop.query("select count(first), count(second) from model") == [(5, 2)]
    assert shop.query(untouched) == before


def test_the_manuals_model_of_two_sources_gets_a_change_that_commits_after_a_later_one(shop):
    shop.keep(*({"_id": it, "buyer": it, "status": "new"} for it in (1, 2, 3, 4)))
    shop.start("users")
    shop.keep(*({"_id": it, "name": "Ada"} for it in (1, 2, 3)))
    model = _Model(shop, _TWO_SOURCES)
    with psycopg.connect(shop.url) as slow:
        slow.execute(
            """update orders set document = document || '{"status": "paid"}' where id = '1'"""
        )
        shop.write({"_id": 2, "name": "Bob"}, {"_id": 4, "name": "Eve"}, deleted=[3])
        assert model.run() == 2
    assert (model.run(), model.run()) == (1, 0)
    assert shop.query("select _row_id, status, name from model order by 1") == [
        ("1", "paid", "Ada"),
        ("2", "new", "Bob"),
        ("4", "new", "Eve"),
    ]


def test_an_analyst_sees_the_freshness_of_a_quiet_collection_without_reading_any_table(
    shop, postgres
):
    """The query returns null, which fails dbt's check, unless the view is known to be right."""
    analyst, day = f"analyst_{shop.db.info.dbname}", datetime(2024, 1, 31, tzinfo=UTC)
    postgres.query(f"create role {analyst} login password 'secret'")
    shop.db.execute(f"""create schema analytics; grant usage on schema analytics to {analyst};
    alter default privileges in schema analytics grant select on tables to {analyst}""")
    shop.keep({"items": [{"tags": ["a"]}]})
    query = re.search("(?s)select.*not null", _FRESHNESS)[0]

    def loaded_at(view="orders"):
        with psycopg.connect(postgres.url(f"{analyst}:secret", shop.db.info.dbname)) as db:
            return db.execute(query.replace("{{ this.identifier }}", view)).fetchone()[0]

    shop.db.execute("update orders_progress set complete = true")
    assert loaded_at() is None
    shop.db.execute("update orders_progress set source_until = %s", [day])
    assert (loaded_at(), loaded_at("orders__items__tags"), loaded_at("other")) == (day, day, None)
    shop.run(withhold_complete, shop.table.names)
    assert loaded_at() is None
    shop.db.execute("drop table orders_progress")
    assert loaded_at() is None


def test_the_view_of_progress_shares_its_name_and_survives_a_renamed_schema(shop):
    """Each schema of tables gets one, and a collection with that name gets a view too."""
    shop.keep({"_id": 1})
    shop.start("mnc_progress", home="first")
    shop.keep({"_id": 2})
    shop.db.execute("alter schema first rename to second")
    shop.start("mnc_progress", home="second")
    shop.keep()
    query = "select view_name, collection, complete from analytics."
    assert shop.query(f"{query}mnc_progress") == [("orders", "orders", False)]
    assert shop.query(f"{query}mnc_progress_") == [("mnc_progress__", "mnc_progress", False)]


def test_the_function_behind_the_view_of_progress_reads_no_other_table(shop):
    shop.keep({"_id": 1})
    shop.db.execute("create table jobs_progress as select true as complete")
    entry = "('analytics', 'orders', 'jobs', '{}')::mnc_view_plans"
    assert shop.query(f"select complete from analytics.mnc_progress({entry})") == [(None,)]


def _tenants(shop, columns, path=""):
    """Return the query that the manual's macro writes for the collection `orders`."""
    macro, _ = code_blocks("tenants.md", "Merge the tenants' views")
    query = re.search("(?s){% set query %}(.*){% endset %}", macro)[1]
    arguments = {"tojson(columns)": json.dumps(columns), "collection": "orders", "path": path}
    for name, value in arguments.items():
        query = query.replace(f"{{{{ {name} }}}}", value)
    return shop.query(query)[0][0]


def test_the_manuals_macro_merges_tenants_with_long_names_variants_and_missing_fields(shop):
    long_tenant, long_field = "tenant_" + "x" * 55, "f" * 60
    for collection, totals in {
        "tenant_a.orders": [1],
        f"{long_tenant}.orders": ["n/a", "n/a", 2],
        "tenant_c.orders": [None],
        "tenant_a.old_orders": [4],
        "staging.orders": [8],
    }.items():
        shop.start(collection)
        shop.keep(*({long_field: it, "items": [{long_field: it}]} for it in totals))
    for path in "", "items[]":
        union = _tenants(shop, {"_row_id": "text", long_field: "numeric"}, path)
        totals = f"select _database, count(_row_id), sum({long_field}) from ({union}) as it"
        assert shop.query(f"{totals} group by 1 order by 1") == [
            ("tenant_a", 1, 1),
            ("tenant_c", 1, None),
            (long_tenant, 3, 2),
        ]


@pytest.mark.parametrize("has_own_comments", [False, True])
def test_the_manuals_macro_fails_instead_of_leaving_values_out(shop, has_own_comments):
    usual = {"n": 1, "at": datetime(2024, 1, 31, tzinfo=UTC), "code": "a", "readings_count": 1}
    shop.start("tenant_a.orders")
    shop.keep(usual | {"readings": [1], "scores": {"math": 1, "all": [1]}, "tags": ["a"]})
    shop.start("tenant_b.orders")
    shop.keep(
        usual | {"readings": [*range(140)], "scores": {"2024": 1}, "code": 7},
        {"items": [{"sizes": 1}, {"sizes": {"42": 1}}], "days": [{"2024": 1}]},
    )
    if has_own_comments:
        for view, column in shop.query(
            "select table_name, column_name from information_schema.columns"
            " where table_schema = 'analytics' and data_type = 'jsonb'"
        ):
            shop.db.execute(f"""comment on column analytics."{view}".{column} is 'Sensor values'""")
    for columns, path, problem in (
        ({"value": "numeric"}, "readings[]", "tenant_b has readings[] within the jsonb column"),
        ({"value": "numeric"}, "scores.all[]", "tenant_b has scores.all[] within"),
        ({"scores__math": "numeric"}, "", "tenant_b has scores.math within"),
        ({"sizes__xl": "numeric"}, "items[]", "tenant_b has items[].sizes.xl within"),
        ({"today": "numeric"}, "days[]", "tenant_b has days[].today within"),
        ({"at": "timestamp"}, "", "has at as timestamp with time zone, not as timestamp"),
        ({"n": "integer"}, "", "has n as numeric, not as integer"),
        ({"code": "varchar"}, "", "tenant_a has code as text, not as varchar"),
        ({"code": "text"}, "", "tenant_b has code as numeric, not as text"),
        ({"totl": "numeric"}, "", "no tenant has the column totl"),
    ):
        with pytest.raises(psycopg.DataError, match=re.escape(problem)):
            _tenants(shop, columns, path)
    assert shop.query(_tenants(shop, {"value": "text", "_position": "bigint"}, "tags[]")) == [
        ("tenant_a", "a", 0)
    ]


def test_the_manuals_query_for_recent_changes_of_an_array_reads_few_pages(shop):
    def order(key, total):
        return {"_id": key, "total": total, "items": [{"n": it} for it in range(10)]}

    shop.keep(*(order(it, 1) for it in range(3000)))
    index, query = code_blocks("postgres-reference.md", "Recent changes of an array")
    shop.db.execute(index)
    ((since,),) = shop.query("select max(_synced_at)::text from analytics.orders__items")
    shop.write(*(order(it, 2) for it in range(5)))
    shop.db.execute("analyze")
    query = re.sub("'.*'", f"'{since}'", query)
    direct = f"select * from analytics.orders__items where _synced_at > '{since}'"
    rows = sorted(shop.query(query))
    assert (len(rows), rows) == (50, sorted(shop.query(direct)))
    ((plans,),) = shop.query(f"explain (analyze, buffers, format json) {query}")
    plan = plans[0]["Plan"]
    assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < 150, plan
