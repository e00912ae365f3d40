"""The SQL functions that convert a JSON value to a column's type, and the forms of such values.

The functions return null instead of failing, and depend on no setting of the session, so they can
be indexed. Users have such indexes, so **a function must never change its result for any value.**

A report calls them for each row. Postgres only inlines an SQL function without a FROM clause, and
a call takes ten times as long. Regular expressions are slow too, so the usual forms come first.
"""

from typing import Final

from mnc_postgres.views.quoting import quoted

_DAY: Final = (
    "[0-9]{4}-((0[13578]|1[02])-31|(0[13-9]|1[0-2])-(29|30)|(0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8]))"
    "|([0-9]{2}(0[48]|[2468][048]|[13579][26])|([02468][048]|[13579][26])00)-02-29"
)
_TIME: Final = "([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9]([.][0-9]{1,9})?"
_TIMESTAMP: Final = f"^(?!0000)({_DAY})T{_TIME}(Z|[+-](0[0-9]|1[0-5]):[0-5][0-9])$"
"""Only matches times that exist. With its offset, such a text is the same time in every session."""

_NUMBER: Final = "^-?(0|[1-9][0-9]{0,39})([.][0-9]{1,40})?([Ee][+-][0-9]{1,4})?$"

_TEXT: Final = "value #>> '{}'"

_BINARY: Final = "coalesce(value #>> '{$binary,base64}', value ->> '$binary')"
_MOMENT: Final = f"coalesce(value -> '$date' ->> '$numberLong', value ->> '$date', {_TEXT})"
_WRAPPED_NUMBER: Final = """value ->> '$numberInt', value ->> '$numberLong',
            value ->> '$numberDouble', value ->> '$numberDecimal'"""
_DIGITS: Final = f"coalesce({_WRAPPED_NUMBER})"


def _number_in(text: str) -> str:
    """Return the expression for a number in a text. Without counts, a pattern is much faster."""
    return f"""case
            when {text} ~ '^-?(0|[1-9][0-9]*)([.][0-9]+)?$' and octet_length({text}) <= 40
                or {text} ~ '{_NUMBER}'
            then ({text})::numeric
        end"""


_EXPRESSIONS: Final = {
    "text": f"""case
        when jsonb_typeof(value) = 'string' then {_TEXT}
        when value ? '$binary'
            and coalesce(value #>> '{{$binary,subType}}', value ->> '$type') = '04'
            and {_BINARY} ~ '^[A-Za-z0-9+/]{{22}}==$'
            then encode(decode({_BINARY}, 'base64'), 'hex')::uuid::text
        else coalesce(value ->> '$oid', value ->> '$uuid', value ->> '$symbol', {_BINARY})
    end""",
    "numeric": f"""case jsonb_typeof(value)
        when 'number' then value::numeric
        when 'string' then {_number_in(_TEXT)}
        when 'object' then case
            when value ?| '{{$numberInt,$numberLong,$numberDouble}}' then {_number_in(_DIGITS)}
            else {_number_in("value ->> '$numberDecimal'")}
        end
    end""",
    "boolean": "case value when 'true' then true when 'false' then false end",
}

_ANY_TIME: Final = f"""case
        when value -> '$date' is not null and {_MOMENT} ~ '^(-[0-9]{{1,14}}|[0-9]{{1,15}})$'
            then (timestamp '1970-01-01'
                + {_MOMENT}::bigint / 86400000 * interval '1 day'
                + {_MOMENT}::bigint % 86400000 * interval '1 millisecond') at time zone 'UTC'
        when {_MOMENT} ~ '{_TIMESTAMP}'
            then {_MOMENT}::timestamptz
    end"""


def _has_digits(highest: str, *, start: int = 0) -> str:
    """Return the condition that `bytes` has digits where `highest` has, and no higher ones."""
    return "\n        and ".join(
        f"get_byte(bytes, {index}) between 48 and {ord(digit)}"
        for index, digit in enumerate(highest, start)
        if digit.isdigit()
    )


_TO_TIME: Final = f"""declare
    moment text collate "C" := {_MOMENT};
    bytes bytea := convert_to(moment, 'SQL_ASCII');
begin
    if (case
        when bytes like '____-__-__T__:__:__.___Z' or bytes like '____-__-__T__:__:__Z'
        then {_has_digits("9999-19-39T29:59:59")}
        and (case when length(bytes) = 20 then true else {_has_digits("999", start=20)} end)
        and moment > '1' and substr(bytes, 6, 2) between '01' and '12'
        and substr(bytes, 12, 2) < '24'
        and (substr(bytes, 9, 2) between '01' and '28'
            or substr(bytes, 9, 2) in ('29', '30') and substr(bytes, 6, 2) <> '02')
    end) then
        return moment::timestamptz;
    end if;
    return {_ANY_TIME.replace(_MOMENT, "moment")};
end"""
"""Postgres doesn't inline an immutable function that casts to `timestamptz`, and calls PL/pgSQL
faster than SQL. Checking the bytes of a usual time is several times as fast as `_TIMESTAMP`."""

WRAPPERS: Final = (
    "{$oid,$date,$numberInt,$numberLong,$numberDouble,$numberDecimal,$binary,$type,$uuid,$symbol,"
    "$regularExpression,$regex,$options,$timestamp,$minKey,$maxKey,$code,$scope,$dbPointer,"
    "$undefined}"
)
"""The keys of the objects that stand for one value in Extended JSON."""

FORM: Final = f"""case jsonb_typeof(value)
    when 'string' then case
        when {_TEXT} ~ '{_TIMESTAMP}' then 'date_text'
        when {_TEXT} in ('NaN', 'Infinity', '-Infinity') then 'nan_text'
        when {_TEXT} !~ '{_NUMBER}' then 'text'
        when {_TEXT} ~ '[.Ee]' then 'decimal'
        when abs(({_TEXT})::numeric) between 2 ^ 53 and 2 ^ 63 then 'long'
        else 'digits'
    end
    when 'object' then case
        when value ? '$date' and {_ANY_TIME} is not null then 'date'
        when {_DIGITS} ~ '{_NUMBER}' then 'wrapped'
        when {_DIGITS} in ('NaN', 'Infinity', '-Infinity') then 'nan'
        when {_EXPRESSIONS["text"]} is not null then 'text'
        else 'nested'
    end
    when 'array' then 'nested'
    else jsonb_typeof(value)
end"""
"""The form of `value`. Plain JSON has dates, decimals and large integers as strings."""

KEPT_FORMS: Final = {
    "text": {"text", "date_text", "nan_text", "decimal", "long", "digits"},
    "numeric": {"number", "wrapped", "decimal", "long", "digits"},
    "timestamptz": {"date", "date_text"},
    "boolean": {"boolean"},
}
"""The forms for which each function returns a value."""

FUNCTION_KINDS: Final = (*_EXPRESSIONS, "timestamptz")


def function_name(schema: str, kind: str) -> str:
    """Return the quoted name of a conversion."""
    return quoted(schema, f"mnc_{kind}")


def create_functions(schema: str) -> str:
    """Return the statements for the functions that a schema's views call."""
    bodies = {kind: ("sql", f"    select {it}") for kind, it in _EXPRESSIONS.items()}
    bodies["timestamptz"] = "plpgsql strict", _TO_TIME
    return "\n".join(
        f"create or replace function {function_name(schema, kind)}(value jsonb)"
        f" returns {kind}\n"
        f"language {language} immutable parallel safe as $mnc$\n{body}\n$mnc$;\n"
        for kind, (language, body) in bodies.items()
    )
