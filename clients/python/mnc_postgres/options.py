"""The command line of `mnc-postgres`."""

import argparse
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from typing import Final, NoReturn

from nats.js import JetStreamContext

from mnc_postgres.environment import read_secret
from mnc_postgres.schema import names_of, table_for, truncated
from mnc_postgres.selection import Selection
from mnc_postgres.source import Source

_DEFAULT_NATS_URL: Final = "nats://127.0.0.1:4222"

_EPILOG: Final = """\
To log in to NATS, put the user into the URL, or set NATS_USER and NATS_PASSWORD, NATS_TOKEN,
NATS_CREDS_FILE or NATS_NKEY_SEED. NATS_CONTEXT, NATS_INBOX_PREFIX, NATS_JS_DOMAIN,
NATS_JS_API_PREFIX and the NATS_TLS_ variables also work as they do for mnc. For a secret in a file,
add _FILE to the name of its variable, as in POSTGRES_URL_FILE.

The exit code is 0 after SIGTERM or Ctrl-C, 1 if an operator has to act or --verify finds a
difference, 2 for an invalid command line, and 3 if --verify can't compare enough rows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """What the command line and the environment ask for."""

    selection: Selection
    environment: Mapping[str, str]
    given_nats_url: str | None
    given_postgres_url: str | None
    stream: str
    schema: str | None
    view_schema: str | None
    table: str | None
    http_host: str | None
    http_port: int | None
    verify: bool
    every_row: bool

    def nats_url(self, default: str = _DEFAULT_NATS_URL) -> str:
        """Return the URL of NATS, which may be in a file. Raises LoginError."""
        url = self.given_nats_url or read_secret(self.environment, "NATS_SERVER_URL")
        return url or default

    def postgres_url(self) -> str:
        """Return the URL of Postgres, which may be in a file. Raises LoginError."""
        if self.given_postgres_url is not None:
            return self.given_postgres_url
        return read_secret(self.environment, "POSTGRES_URL")

    def table_of(self, collection: str) -> str:
        """Return the name of a collection's table."""
        return self.table or table_for(collection)

    def source_of(self, collection: str, jetstream: JetStreamContext) -> Source:
        """Return where a collection's changes come from, and where they go."""
        return Source(
            jetstream=jetstream,
            stream=self.stream,
            collection=collection,
            schema=self.schema,
            table=self.table_of(collection),
        )


def _version() -> str:
    try:
        return metadata.version("mnc-client")
    except metadata.PackageNotFoundError:
        return "(not installed)"


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        """Exit with 2. argparse quotes a misspelt option's value, which may have a password."""
        super().error(re.sub("://.*@", "://***@", message, flags=re.DOTALL))


def _parser(environment: Mapping[str, str]) -> argparse.ArgumentParser:
    parser = _Parser(
        prog="mnc-postgres",
        description="Replicate the MongoDB collections that mnc publishes to Postgres tables.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,  # or `--view users` would name a schema for `--view-schema`
    )
    add = parser.add_argument
    add(
        "collections",
        nargs="+",
        metavar="COLLECTION",
        help="a name, a glob such as '*' or an exclusion such as '!audit_*', as in "
        "MONGO_WATCH_COLLECTIONS",
    )
    add(
        "--nats-url",
        dest="given_nats_url",
        metavar="URL",
        help=f"default: $NATS_SERVER_URL, or {_DEFAULT_NATS_URL}",
    )
    add(
        "--postgres-url",
        dest="given_postgres_url",
        metavar="URL",
        help="default: $POSTGRES_URL, or PGHOST and libpq's other variables",
    )
    add(
        "--stream",
        metavar="NAME",
        default=environment.get("NATS_STREAM_NAME") or "cs",
        help="default: $NATS_STREAM_NAME, or cs",
    )
    add("--schema", metavar="NAME", help="default: the first schema of the user's search_path")
    add(
        "--view-schema",
        metavar="NAME",
        help="keep typed views of the tables, their nested fields and their arrays in this schema",
    )
    add("--table", metavar="NAME", help="the table of a single collection; default: its name")
    add("--http-port", type=int, metavar="PORT", help="serve /livez, /readyz and /metrics")
    add("--http-host", metavar="HOST", help="the address for --http-port; default: all")
    add(
        "--verify",
        action="store_true",
        help="compare the tables with the stream, list the rows that differ, and exit",
    )
    add("--every-row", action="store_true", help="with --verify, fail if any row can't be compared")
    add("--version", action="version", version=f"%(prog)s {_version()}")
    return parser


def parse(arguments: Sequence[str], environment: Mapping[str, str]) -> Options:
    """Return the options, or exit with 2."""
    parser = _parser(environment)
    values = vars(parser.parse_args(arguments))
    entries = values.pop("collections")
    is_one_name = values["table"] is not None and "*" not in entries[0]  # even with a `?`
    selection = Selection(entries) if is_one_name else Selection.of(entries)
    options = Options(selection=selection, environment=environment, **values)
    if not options.stream or set(options.stream) & set(".*> \t\r\n"):
        parser.error(
            f"{options.stream!r} is not the name of a stream: a name must not be empty, or "
            "contain white space or any of . * >"
        )
    if not all(entries) or not (selection.names or selection.globs):
        parser.error("name a collection or a glob; empty names are not supported")
    if options.table is not None and (len(entries) > 1 or selection.globs):
        parser.error("--table takes a single collection; run one command for each")
    if options.table is not None and (not options.table or "%" in options.table):
        parser.error("--table takes a name that is not empty and doesn't contain %")
    if options.schema == "":
        parser.error("--schema takes a name that is not empty")
    if options.view_schema is not None and (
        options.view_schema in {"", options.schema}
        or truncated(options.view_schema) != options.view_schema
    ):
        parser.error("--view-schema takes a name of 1 to 63 bytes that isn't the tables' schema")
    if options.http_port is not None and not 0 < options.http_port < 2**16:
        parser.error(f"--http-port takes a number from 1 to 65535, not {options.http_port}")
    if options.every_row and not options.verify:
        parser.error("--every-row only works with --verify")
    names = [name for each in selection.names for name in names_of(options.table_of(each))]
    if twice := next((name for name in names if names.count(name) > 1), None):
        parser.error(f"two tables would be called {twice}; choose another name with --table")
    return options
