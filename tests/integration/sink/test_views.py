"""`mnc-postgres --view` gives each field its type, in every dialect of JSON."""

import asyncio
import json
import subprocess
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from uuid import UUID, uuid4

import bson
import psycopg
import pytest
from bson import Binary, Decimal128, Int64, ObjectId, json_util
from mnc_postgres.pool import connect
from mnc_postgres.schema import find_existing
from mnc_postgres.views.check import check_views
from tests.support.released import LAST_RELEASE, released_version
from tests.support.sinks import CLIENT_PATH, SINK
from tests.support.soak import variants

from mnc.encode.bson_json import to_plain_json
from mnc.encode.document_id import encode_document_id

_DIALECTS = {
    "plain": lambda document: to_plain_json(bson.decode(bson.encode(document))).decode(),
    "relaxed": json_util.dumps,
    "canonical": lambda it: json_util.dumps(it, json_options=json_util.CANONICAL_JSON_OPTIONS),
    "strict": lambda it: json_util.dumps(it, json_options=json_util.LEGACY_JSON_OPTIONS),
}


@pytest.fixture
def view_of(postgres):
    """Store documents in a table, create its view, and return a connection."""
    name = f"test_{uuid4().hex[:12]}"
    postgres.query(f"create database {name}", as_tenant=True)
    url = postgres.tenant_url(name)
    with psycopg.connect(url, autocommit=True, client_encoding="utf8") as connection:

        def create(texts, *options, prepare="select"):
            connection.execute(prepare)
            connection.execute("create table users (id text primary key, document jsonb, seq int)")
            for row in enumerate(texts):
                connection.execute("insert into users values (%s, %s)", row)
            _run_view(connection, *options)
            return connection

        yield create


def _run_view(connection, *options, exit_code=0, **env):
    """Run the SQL that `--view` prints, and return the command's log."""
    env = CLIENT_PATH | {"POSTGRES_URL": connection.info.dsn, "PGPASSWORD": "secret"} | env
    command = [*SINK, "users", "--view", *options]
    result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert result.returncode == exit_code, result.stderr
    connection.execute(result.stdout)
    return result.stderr


def _insert(connection, text):
    connection.execute("insert into users values (gen_random_uuid(), %s)", [text])


def _rows(connection):
    cursor = connection.execute("table users_view")
    return [dict(zip((it.name for it in cursor.description), row, strict=True)) for row in cursor]


@pytest.mark.parametrize("dialect", _DIALECTS)
def test_a_view_has_a_typed_column_per_field_and_shows_values_of_another_type_as_null(
    view_of, dialect
):
    """`mnc-postgres --view` generates a SQL view that converts JSON fields to typed columns.

    If a later document has, say, text in a numeric field, the view shows null instead of failing.
    The conversions don't depend on the time zone, and are immutable so that indexes can use them.
    """
    key, uuid = ObjectId(), UUID(int=7)
    times = {
        "leap_day": datetime(2024, 2, 29, 12, 30, 0, 250_000, tzinfo=UTC),
        "born": datetime(1931, 12, 31, tzinfo=UTC),
        "never": datetime(9999, 12, 30, 23, 59, 59, 999_000, tzinfo=UTC),
    }
    same = {"count": 3, "large": Int64(2**53 + 1), "zip": "8001", "active": True, **times}
    document = same | {"_id": key, "price": Decimal128("12.50"), "ratio": 0.1}
    document |= {"device": Binary.from_uuid(uuid), "tags": ["a"], "address": {"city": "Bern"}}
    odd = dict.fromkeys(document.keys() - {"_id", "tags", "address"}, "2023-02-29T00:00:00.000Z")
    odd |= {"_id": "5", "zip": False, "device": [], "ratio": Decimal128("NaN"), "tags": None}
    connection = view_of(map(_DIALECTS[dialect], [document, document]))
    _insert(connection, _DIALECTS[dialect](odd))
    connection.execute("set timezone = 'Asia/Tehran'; set datestyle = 'iso, dmy'")
    first, _, last = _rows(connection)
    assert first == document | {
        "_id": str(key),
        "price": Decimal("12.50"),
        "ratio": Decimal("0.1"),
        "device": str(uuid),
    }
    assert [name for name, value in last.items() if value is not None] == ["_id"]
    for kind in "text", "numeric", "timestamptz", "boolean":
        connection.execute(f"create index on users (mnc_{kind}(document -> 'born'))")
    connection.execute("set enable_seqscan = off")
    plan = connection.execute("explain select from users_view where born < now()").fetchall()
    assert "Index Cond" in str(plan)


def test_the_sql_conversion_functions_never_fail_on_malformed_text(view_of):
    """The Postgres sink's views convert JSON values with SQL functions such as `mnc_timestamptz`.

    One bad value must not fail a whole query, so a date such as February 30 becomes null. The test
    tries all month and day numbers in four years, and expects 365 or 366 valid dates in each.
    """
    connection = view_of([])
    hostile = ["1e999999", "1E+9999", "٣", "0x10", " 1", "", "0000-01-01T00:00:00Z", "9" * 200]
    wrappers = "$date", "$numberLong", "$oid", "$binary"
    values = [*hostile, *({name: it, "$type": "04"} for name in wrappers for it in hostile)]
    for kind in "text", "numeric", "timestamptz", "boolean":
        query = f"select mnc_{kind}(value) is null from jsonb_array_elements(%s)"
        assert connection.execute(query, [json.dumps(values)]).fetchall()
    days = """
    select count(mnc_timestamptz(to_jsonb(
        concat_ws('-', y, to_char(m, 'FM00'), to_char(d, 'FM00')) || 'T23:59:59+01:00'
    )))
    from unnest(array[1900, 2000, 2023, 2024]) y,
        generate_series(0, 13) m, generate_series(0, 32) d
    """
    assert connection.execute(days).fetchone() == (365 + 366 + 365 + 366,)


def test_unusual_field_names_are_safely_quoted_as_column_names(view_of):
    """`mnc-postgres --view` turns each document field into a column, whatever the field's name.

    The names include SQL syntax, reserved words, overlong names and the empty string.
    """
    names = ['a"; drop table users; --', "b'\\%s{}", "Name", "name", "select", "é\n", ""]
    names += ["long" * 20, "long" * 21, "(empty)", "xmin", "$mnc$", "value", "document"]
    document = {"_id": 1} | {name: number for number, name in enumerate(names)}
    connection = view_of([json.dumps(document)])
    connection.execute("alter table users add key int, add value int, add form int")
    _run_view(connection)
    (row,) = _rows(connection)
    assert row.pop("_id") == 1
    assert sorted(row.values()) == list(range(len(names)))
    assert [row[name] for name in names[:6]] == list(range(6))


def test_a_view_gets_a_different_name_if_a_table_already_has_its_default_name(view_of):
    """For example, the view for `page` would clash with the table of a collection `page_view`."""
    connection = view_of(['{"_id": 1}'], prepare="create table users_view ()")
    assert connection.execute("table users_typed_view").fetchall() == [(1,)]


def test_a_view_is_limited_to_the_1000_most_frequent_fields(view_of):
    """Postgres would reject a view with a column for each of the 1,701 fields."""
    wide = {f"id{number}": 1 for number in range(1700)}
    first, _ = _rows(view_of([json.dumps(wide | {"zone": 1}), '{"zone": 2}']))
    assert (len(first), first["zone"]) == (1000, 1)


@pytest.mark.parametrize("dialect", _DIALECTS)
def test_a_field_with_mixed_types_gets_a_lossless_column_type_or_a_warning(view_of, dialect):
    """`mnc-postgres --view` picks a column type that fits all of a field's values, if possible.

    For example, `age` becomes text if it holds both 3 and "n/a". If some values still turn into
    null, such as infinity in a numeric column, the command logs how many.
    """
    usual = {"zip": "8001", "age": 3, "seen": datetime.now(UTC), "on": True, "tag": "a", "x": 1.5}
    odd = {"zip": 94110, "age": "n/a", "seen": "", "on": 0, "tag": ["a"], "x": Decimal128("Inf")}
    documents = [usual | {"_id": 1}, usual | {"_id": 2, "zip": "01001"}, odd | {"_id": "c"}]
    connection = view_of(_DIALECTS[dialect](it | {"left": None}) for it in documents)
    first, second, last = _rows(connection)
    assert [name for name, value in first.items() if value is None] == ["left"]
    assert (second["_id"], second["zip"], second["age"], second["x"]) == ("2", "01001", "3", 1.5)
    assert last == odd | {"_id": "c", "zip": "94110", "on": "0", "x": None, "left": None}
    log = _run_view(connection)
    assert "'x' is numeric, so 1 of its 3 values are null" in log
    assert "'age' is text, because as numeric, 1 of its 3 values would be null" in log
    assert "'left' is always null" in log


def test_regenerating_a_view_adds_new_fields_without_breaking_dependent_views(view_of):
    """Existing columns keep their types, even if their field is gone or has changed its type."""
    connection = view_of(['{"_id": 1, "gone": true, "n": 1}'])
    connection.execute("create view report as select n from users_view; delete from users")
    connection.execute("alter view users_view set (security_barrier)")
    _insert(connection, '{"_id": 2, "added": "a", "n": "x"}')
    assert "1 of its 1 values are null: to make it text" in _run_view(connection)
    assert connection.execute("table users_view").fetchall() == [(2, None, None, "a")]
    options = "select reloptions from pg_class where relname = 'users_view'"
    assert connection.execute(options).fetchone() == (["security_barrier=true"],)
    connection.execute("alter view users_view rename n to amount")
    assert "would discard" in _run_view(connection, exit_code=1)


@pytest.mark.parametrize("ids", [[1, 2], [{"$oid": "1"}], [1, "a"], [{"a": 1}], []])
def test_a_lookup_by_id_in_a_view_uses_an_index_and_inlines_the_conversion_functions(view_of, ids):
    """A function that Postgres doesn't inline makes a query ten times slower."""
    connection = view_of(json.dumps({"_id": it, "n": 1, "s": "a", "b": True}) for it in ids)
    _insert(connection, json.dumps({"_id": "".join(uuid4().hex for _ in range(500))}))
    connection.execute("set enable_seqscan = off")
    query = "explain verbose select * from users_view where _id = '1'"
    plan = str(connection.execute(query).fetchall())
    assert "Index Cond" in plan
    assert plan.count("mnc_") == plan.count("mnc_id_")


def test_the_sql_conversion_functions_return_the_same_results_as_in_the_last_release(view_of):
    """The Postgres sink's views convert JSON values with SQL functions such as `mnc_numeric`.

    Users' expression indexes store the results, so an upgrade must not change them. The test
    compares both versions on valid values with one character altered, both plain and as Extended
    JSON.
    """
    valid = "2024-02-29T23:59:59.999Z", "1000-10-30T20:00:00Z", "-10.5E+3", "1" * 40 + ".5"
    texts = {
        text[:index] + other + text[index + 1 :]
        for text in (*valid, "2023-04-20T14:00:00Z", "A" * 22 + "==", "86400001")
        for index in range(len(text))
        for other in [*"0123469/:- \\é\n", ""]
    }
    values = [*texts, True, False, None, 1, 1.5, {}, ["$binary"], [valid[0]], [True]]
    wrappers = "$date", "$numberInt", "$numberDecimal", "$oid", "$binary"
    values += [{name: it, "$type": "04"} for name in wrappers for it in values]
    values += [{"$date": {"$numberLong": it}} for it in texts]
    kinds = "text", "numeric", "timestamptz", "boolean"
    calls = ", ".join(f"mnc_{kind}(value)::text" for kind in kinds)
    query = f"select value, {calls} from jsonb_array_elements(%s)", [json.dumps(values)]
    connection = view_of(['{"_id": 1, "n": 2}'])
    connection.execute("drop view users_view")
    _run_view(connection, **released_version(LAST_RELEASE))
    connection.execute("create index on users (mnc_numeric(document -> 'n'))")
    before = connection.execute(*query).fetchall()
    _run_view(connection)
    assert connection.execute(*query).fetchall() == before
    connection.execute("set enable_seqscan = off")
    plan = connection.execute("explain select from users_view where n = 2").fetchall()
    assert "Index Cond" in str(plan)


def test_a_view_reads_an_existing_generated_column_instead_of_converting_the_field_again(view_of):
    """If a generated column already holds a JSON field as a date, `mnc-postgres --view` uses it.

    Validating and converting the dates in every query would dominate the query's time.
    """
    connection = view_of(['{"_id": 1, "born": "2000-01-01T00:00:00Z"}'])
    before, conversion = _rows(connection), "mnc_timestamptz(document -> 'born')"
    connection.execute(
        f"alter table users add b timestamptz generated always as ({conversion}) stored"
    )
    for _ in range(2):
        _run_view(connection)
    assert _rows(connection) == before
    assert "mnc_" not in str(connection.execute("explain verbose table users_view").fetchall())


_DAY = datetime(2024, 1, 31, tzinfo=UTC)


def _converts(connection, columns="*"):
    plan = connection.execute(f"explain verbose select {columns} from users_view").fetchall()
    return "document ->" in str(plan)


@pytest.mark.parametrize("dialect", ["relaxed", *variants("plain", "canonical", "strict")])
def test_generated_columns_for_dates_and_decimals_are_added_only_on_request(view_of, dialect):
    """`mnc-postgres --view` adds generated columns, which speed up queries, only if told to.

    An unexpected column would break SQL such as `insert into archive select * from users`. Once
    `--stored-columns` has added the columns, later runs keep using them without that option.
    """
    connection = view_of(['{"_id": 1}'])
    connection.execute("alter view users_view set (security_barrier)")
    _insert(connection, _DIALECTS[dialect]({"a'\\%$mnc$": _DAY, "n": Decimal128("1.50")}))
    columns = '"a\'\\%$mnc$", n'
    assert "stored-columns" not in _run_view(connection, "--no-stored-columns")
    assert "would be faster with --stored-columns" in _run_view(connection)
    assert len(connection.execute("table users").description) == 3
    before = _rows(connection)
    assert _converts(connection, columns)
    assert "rewrites the table" in _run_view(connection, "--stored-columns")
    files = "select relfilenode, reloptions from pg_class where relname ~ '^users' order by 1"
    stored = connection.execute(files).fetchall()
    for options in [], ["--stored-columns"], ["--no-stored-columns"]:
        assert "store" not in _run_view(connection, *options)
        assert (connection.execute(files).fetchall(), _rows(connection)) == (stored, before)
        assert (stored[0][1], _converts(connection, columns)) == (["security_barrier=true"], False)


@pytest.mark.parametrize(
    "obstacle",
    [
        "create index on users (seq, mnc_timestamptz(document -> 'born'))",
        "alter table users owner to postgres; grant select on users to public",
        "alter table users add mnc_timestamptz_born int",
        "alter table users replica identity full",
    ],
)
def test_a_view_converts_a_field_at_query_time_if_its_generated_column_cannot_be_added(
    view_of, postgres, obstacle
):
    """`mnc-postgres --view --stored-columns` tries to precompute date fields in generated columns.

    If that isn't possible, for example because another role owns the table or the column name is
    taken, the user gets a warning and a slower but correct view.
    """
    connection, warnings = view_of([]), []
    _insert(connection, _DIALECTS["plain"]({"born": _DAY}))
    postgres.query(obstacle, connection.info.dbname)
    connection.add_notice_handler(lambda it: warnings.append(it.message_primary))
    _run_view(connection, "--stored-columns")
    assert (_rows(connection)[0]["born"], _converts(connection, "born")) == (_DAY, True)
    assert "in each report" in warnings[0]


@pytest.mark.parametrize("value", [[1], *variants(1, _DAY)])
@pytest.mark.parametrize("names", [("", "(empty)"), ("(empty)", "")])
def test_a_view_column_keeps_its_field_when_a_new_field_maps_to_the_same_column_name(
    view_of, names, value
):
    """`mnc-postgres --view` would give the fields "" and "(empty)" the same column name.

    Whichever field had the column first keeps it when the view is regenerated, and the other gets a
    new column. This holds even after the view is regenerated from an empty table.
    """
    first = _DIALECTS["plain"]({names[0]: value, "long" * 20: value})
    connection = view_of([first], "--stored-columns")
    _insert(connection, json.dumps({names[1]: "x"}))
    _run_view(connection)
    connection.execute("delete from users")
    _run_view(connection)
    _insert(connection, first)
    _insert(connection, json.dumps({names[1]: "x"}))
    rows = connection.execute("table users_view").fetchall()
    assert rows == [(None, value, value, None), (None, None, None, "x")]


@pytest.mark.parametrize(
    ("ids", "expected"), [(["1.1", "1.10"], {"1.1", "1.10"}), ([str(2**60), 1], {2**60, 1})]
)
def test_distinct_document_ids_stay_distinct_in_the_view(view_of, ids, expected):
    """For example, the strings "1.1" and "1.10" would be equal if converted to numbers."""
    connection = view_of(json.dumps({"_id": it}) for it in ids)
    assert {it["_id"] for it in _rows(connection)} == expected


def test_a_view_keeps_using_existing_generated_columns_when_a_new_field_gets_none(view_of):
    """`mnc-postgres --view --stored-columns` has precomputed the date `born` in a generated column.

    A new date field, `seen`, gets no such column, because the option is omitted or the column name
    is taken. The regenerated view converts `seen` in each query, but still reads the column for
    `born`.
    """
    connection = view_of([_DIALECTS["plain"]({"born": _DAY})], "--stored-columns")
    _insert(connection, _DIALECTS["plain"]({"seen": _DAY}))
    assert "queries on 'seen' would be faster" in _run_view(connection)
    connection.execute("alter table users add mnc_timestamptz_seen int")
    _run_view(connection, "--stored-columns")
    assert (_converts(connection, "born"), _converts(connection, "seen")) == (False, True)


def test_a_view_has_statistics_for_its_most_frequent_fields(view_of):
    """Without them, Postgres expects 1 of these 200 rows. Their number bounds ANALYZE's cost."""
    rare = {f"a{number}": 1 for number in range(60)}
    connection = view_of([json.dumps(rare), *['{"status": "paid"}'] * 199])
    _insert(connection, json.dumps({f"b{number}": 1 for number in range(60)}))
    _run_view(connection)
    query = "explain (format json) select from users_view where status = 'paid'"
    assert connection.execute(query).fetchone()[0][0]["Plan"]["Plan Rows"] > 150
    assert connection.execute("select count(*) from pg_statistic_ext").fetchone() == (50,)


def test_statistics_on_large_documents_do_not_make_analyze_keep_them_in_memory(view_of):
    """They replace those of the last release, and an existing index on a field still applies."""
    document = {"body": "some words" * 3000, "status": "live", "user": "ada", "price": 1.5}
    connection = view_of([])
    connection.execute("drop view users_view")
    fill = "insert into users select it, %s from generate_series(1, 1000) as it"
    connection.execute(fill, [json.dumps(document)])
    _run_view(connection, **released_version(LAST_RELEASE))
    connection.execute("create index on users (mnc_text(document -> 'user'))")
    _run_view(connection)
    with psycopg.connect(f"{connection.info.dsn} password=secret", autocommit=True) as other:
        status = Path(f"/proc/{other.info.backend_pid}/status")
        other.execute("analyze users")
        assert int(status.read_text().partition("VmHWM:")[2].split()[0]) < 80_000  # in kB
    query = "explain (format json) select from users_view where status = 'live'"
    assert connection.execute(query).fetchone()[0][0]["Plan"]["Plan Rows"] > 900
    plan = connection.execute("explain select from users_view where \"user\" = 'bob'").fetchall()
    assert "Index Cond" in str(plan)
    assert _rows(connection)[0] == document | {"_id": None}
    _run_view(connection, **released_version(LAST_RELEASE))


@pytest.mark.parametrize("key", [ObjectId(), *variants(-7, Binary.from_uuid(UUID(int=7)))])
def test_the_index_on_id_allows_hot_updates_and_replaces_that_of_the_last_release(view_of, key):
    """An index on an expression of `document` would prevent them. A rollback accepts the view."""
    connection = view_of([])
    row = encode_document_id(key), json_util.dumps({"_id": key})
    connection.execute("drop table users cascade")
    connection.execute("create table users (id text primary key, document jsonb, seq int)")
    connection.execute("insert into users values (%s, %s)", row)
    _run_view(connection, **released_version(LAST_RELEASE))
    (before,) = _rows(connection)
    _run_view(connection)
    assert _rows(connection) == [before]
    with connection.transaction():
        connection.execute("""update users set document = document || '{"n": 1}'""")
        hot = "select pg_stat_get_xact_tuples_hot_updated('users'::regclass)"
        assert connection.execute(hot).fetchone() == (1,)
    connection.execute("set enable_seqscan = off")
    plan = connection.execute("explain select from users_view where _id = '1'").fetchall()
    assert "Index Cond" in str(plan)
    _run_view(connection, **released_version(LAST_RELEASE))


def test_verify_fails_if_a_view_lacks_values_and_names_a_column_without_any(view_of):
    """After a migration, the table is still right, but the column `price` is null in every row."""
    connection = view_of(['{"_id": 1, "price": 1, "old": 1, "ratio": 1}'])

    async def check():
        async with await connect(f"{connection.info.dsn} password=secret") as other:
            return await check_views(other, await find_existing(other, None, "users"))

    _insert(connection, '{"_id": 2, "ratio": {"$numberDouble": "NaN"}, "old": null}')
    assert asyncio.run(check()) == ([], [])
    connection.execute("""update users set document = document - 'old' || '{"price": {"n": 1}}'""")
    (loss,), (note,) = asyncio.run(check())
    assert '\'price\' of "public"."users_view" lacks 2 of its field\'s 2 values' in loss
    assert note.endswith("no values: 'old', 'price'")
