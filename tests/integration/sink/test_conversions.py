"""The SQL functions with which views and users' indexes convert JSON values."""

import json
import subprocess
import sys
from uuid import uuid4

import psycopg
import pytest
from mnc_postgres.views.conversions import create_functions
from tests.support.released import LAST_RELEASE, released_version


@pytest.fixture
def connection(postgres):
    """Connect to a new database that has the functions."""
    name = f"test_{uuid4().hex[:12]}"
    postgres.query(f"create database {name}", as_tenant=True)
    url = postgres.tenant_url(name)
    with psycopg.connect(url, autocommit=True, client_encoding="utf8") as connection:
        connection.execute(create_functions("public"))
        yield connection


def test_the_sql_conversion_functions_never_fail_on_malformed_text(connection):
    """The Postgres sink's views convert JSON values with SQL functions such as `mnc_timestamptz`.

    One bad value must not fail a whole query, so a date such as February 30 becomes null. The test
    tries all month and day numbers in four years, and expects 365 or 366 valid dates in each.
    """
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


def test_the_functions_can_be_indexed_and_ignore_the_sessions_time_zone(connection):
    connection.execute("create table users (document jsonb)")
    for kind in "text", "numeric", "timestamptz", "boolean":
        connection.execute(f"create index on users (mnc_{kind}(document -> 'born'))")
    connection.execute("set timezone = 'Asia/Tehran'; set datestyle = 'iso, dmy'")
    values = '["1970-01-02T00:00:00Z", {"$date": {"$numberLong": "86400000"}}]'
    query = "select extract(epoch from mnc_timestamptz(value)) from jsonb_array_elements(%s)"
    assert connection.execute(query, [values]).fetchall() == [(86400,), (86400,)]


def test_postgres_inlines_the_functions_for_texts_numbers_and_booleans(connection):
    """A function that Postgres doesn't inline makes a query ten times slower."""
    calls = "mnc_text(value), mnc_numeric(value), mnc_boolean(value)"
    plan = connection.execute(f"explain verbose select {calls} from jsonb_array_elements('[]')")
    assert "mnc_" not in str(plan.fetchall())


def test_the_sql_conversion_functions_return_the_same_results_as_in_the_last_release(connection):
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
    current = connection.execute(*query).fetchall()
    program = "import mnc_postgres.views.conversions as it; print(it.create_functions('public'))"
    command = [sys.executable, "-c", program]
    connection.execute(subprocess.check_output(command, env=released_version(LAST_RELEASE)))
    assert connection.execute(*query).fetchall() == current
