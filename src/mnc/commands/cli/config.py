"""`mnc config`: prints the effective settings and their sources, or a JSON Schema."""

import json
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict

import click
from rich.text import Text

from mnc.commands.cli.command_settings import SETTINGS_HELP, watched
from mnc.commands.cli.console import EscapingConsole, text_table
from mnc.commands.cli.message_schema import event_schema
from mnc.commands.cli.output import print_json, print_row, tell
from mnc.config import toml_schema
from mnc.config.leaks import Leaks
from mnc.config.load import (
    SettingInForce,
    find_setting_warnings,
    load_safe_settings,
    settings_in_force,
)
from mnc.support.json_text import to_indented_json
from mnc.support.quoting import printable


@click.command(epilog=SETTINGS_HELP)
@click.option("--json", "as_json", is_flag=True, help="Print the settings as one JSON object.")
@click.option("--schema", is_flag=True, help="Print the JSON Schema of the TOML file instead.")
@click.option(
    "--events",
    metavar="COLLECTION",
    help="Print the JSON Schema of a collection's messages instead.",
)
def config(*, as_json: bool, schema: bool, events: str | None) -> None:
    """Show the effective settings and their sources, without connecting to a server.

    On a terminal, the output is a table. Piped, each setting is a line of tab-separated fields: the
    name, the value, the source (environment, secret file, TOML file, NATS context or default), and
    the file, if any. URIs are shown without credentials and options, and other secrets as ***.

    Warnings about likely mistakes go to standard error. So does a note if a path that you exclude
    or mask matches several fields. For example, in the collection `users`, the path `users.ssn`
    also hides `ssn`.

    Editors can use the schema from --schema to validate and complete the TOML file. Consumers can
    generate types from the schema that --events prints.
    """
    if schema:
        print_json(json.dumps(toml_schema(), indent=2))
        return
    settings = load_safe_settings(os.environ)
    if events is not None:
        (namespace,) = watched(settings, [events])
        print_json(json.dumps(event_schema(settings.for_collection(namespace)), indent=2))
        return
    in_force = settings_in_force(os.environ, settings)
    for warning in find_setting_warnings(os.environ, settings):
        tell(f"{warning.problem}; {warning.remedy}")
    for reading in Leaks(settings).readings():
        tell(reading)
    if as_json:
        print_json(to_indented_json({"settings": [asdict(setting) for setting in in_force]}))
    elif sys.stdout.isatty():
        EscapingConsole().print(text_table(("setting", "value", "source"), map(_row, in_force)))
    else:
        for setting in in_force:
            *cells, path = _cells(setting)
            print_row([*cells, path] if path else cells)


def _row(setting: SettingInForce) -> Sequence[Text]:
    name, value, source, path = _cells(setting)
    style = "dim" if source == "default" else ""
    return [Text(cell, style) for cell in (name, value, f"{source} {path}")]


def _cells(setting: SettingInForce) -> Sequence[str]:
    value = "unset" if setting.value is None else setting.value
    return [printable(it) for it in (setting.name, value, setting.source, setting.path or "")]
