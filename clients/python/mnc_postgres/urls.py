"""Parse the URL of Postgres, without ever printing a part of a password.

A parser ends the credentials at an unescaped `/`, and libpq also at the first `@`. The rest of the
password then becomes a host, a port or a database, which is sent to DNS and quoted in errors. Such
a URL has another `@` further on, and is rejected here.
"""

import re
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict

from mnc_postgres.errors import LoginError

_PERCENT_ENCODE: Final = (
    "in a user name, password or database name, percent-encode @ : / ? # [ ] % + , and spaces, "
    "as in %40 for @"
)

_POSTGRES_URL: Final = re.compile(r"postgres(?:ql)?://(?:[^@/]*@)?(?P<location>[^?]*)")
"""Splits a URL like libpq. The location is the hosts and the database."""

_PORTS: Final = re.compile(r"[\d\s,+]*")


def parse_postgres_url(url: str) -> dict[str, Any]:
    """Return libpq's options for a URL, or for `key=value` pairs. Raises LoginError."""
    location = found["location"] if (found := _POSTGRES_URL.match(url)) else ""
    is_valid = "@" not in location
    try:
        options = conninfo_to_dict(url)
    except (psycopg.ProgrammingError, UnicodeError):  # the message may quote the password
        if is_valid and (option := _unknown_option(url)):
            hint = "; to choose the tables' schema, use --schema" if option == "schema" else ""
            raise LoginError(
                f"libpq doesn't know the option {option}: remove it from the Postgres URL{hint}"
            ) from None
    else:
        if is_valid and _PORTS.fullmatch(str(options.get("port", ""))):
            return options
    problem = "the Postgres URL is invalid; write it as postgresql://user:password@host/database"
    raise LoginError(f"{problem}; {_PERCENT_ENCODE}" if "@" in url else problem)


def _unknown_option(url: str) -> str | None:
    """Return the first parameter that libpq rejects, unless it could be a part of a password."""
    query = url.partition("?")[2]
    if not _POSTGRES_URL.match(url) or "@" in query:
        return None
    for parameter in query.split("&"):
        name, has_value, _ = parameter.partition("=")
        if "password" in name or not (has_value and name.isidentifier()):
            return None
        try:
            conninfo_to_dict(f"postgresql://?{name}={'true' if name == 'ssl' else ''}")
        except psycopg.ProgrammingError:
            return name
    return None
