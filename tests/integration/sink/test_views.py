"""`mnc-postgres --view` gives each field its type, in every dialect of JSON."""

import json
import subprocess
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID, uuid4

import bson
import psycopg
import pytest
from bson import Binary, Decimal128, Int64, ObjectId, json_util
from tests.support.sinks import CLIENT_PATH, SINK

from mnc.encode.bson_json import to_plain_json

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
    postgres.query(f"create database {name}")
    url = postgres.url(database=name)
    with psycopg.connect(url, autocommit=True, client_encoding="utf8") as connection:

        def create(texts, *, kind="jsonb", prepare="select"):
            connection.execute(prepare)
            connection.execute(
                f"create table users (id text primary key, document {kind}, seq int)"
            )
            for row in enumerate(texts):
                connection.execute("insert into users values (%s, %s)", row)
            env = CLIENT_PATH | {"POSTGRES_URL": url}
            connection.execute(subprocess.check_output([*SINK, "users", "--view"], env=env))
            return connection

        yield create


def _rows(connection):
    cursor = connection.execute("table users_view")
    return [dict(zip((it.name for it in cursor.description), row, strict=True)) for row in cursor]


@pytest.mark.parametrize("dialect", _DIALECTS)
def test_each_field_has_its_type_and_other_values_are_null(view_of, dialect):
    """In every time zone, and in an index, which only accepts immutable conversions."""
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
    odd |= {"_id": 5, "zip": False, "device": [], "ratio": Decimal128("NaN"), "tags": None}
    connection = view_of(map(_DIALECTS[dialect], [document, document, odd]))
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


def test_no_text_makes_a_conversion_fail(view_of):
    """A day is converted if and only if it exists."""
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


def test_field_names_stay_text(view_of):
    """Also in a table of the earliest version, whose `json` can hold U+0000."""
    names = ['a"; drop table users; --', "b'\\%s{}", "Name", "name", "select", "é\n", ""]
    names += ["long" * 20, "long" * 21]
    document = {"_id": 1, "nul": "\0"} | {name: number for number, name in enumerate(names)}
    (row,) = _rows(view_of([json.dumps(document)], kind="json"))
    assert (row.pop("_id"), row.pop("nul")) == (1, "\ufffd")
    assert sorted(row.values()) == list(range(len(names)))
    assert [row[name] for name in names[:6]] == list(range(6))


def test_a_view_avoids_the_table_of_another_collection(view_of):
    """Such as `page_view` beside `page`."""
    connection = view_of(['{"_id": 1}'], prepare="create table users_view ()")
    assert connection.execute("table users_typed_view").fetchall() == [(1,)]


def test_a_view_has_the_most_frequent_of_too_many_fields(view_of):
    """Postgres would reject a view with a column for each."""
    wide = {f"id{number}": 1 for number in range(1700)}
    first, _ = _rows(view_of([json.dumps(wide | {"zone": 1}), '{"zone": 2}']))
    assert (len(first), first["zone"]) == (1000, 1)
