"""Generates the command reference from the commands' own help texts and options."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import cast

import click

from mnc.commands.cli.entry_point import EXIT_CODES, main
from mnc.commands.cli.status_lines import sections
from mnc.telemetry.status import Status

_CODE = re.compile(
    r"`[^`]+`|--from start --until-now --id ID|'?\{\".*?\}'?|ObjectId\(.*?\)"
    r"|--[a-z-]+|\b[A-Z]+(?:_[A-Z]+)+\b|DATABASE\.NAME|'\S*\*\S*'|\*+|(?<= )/[a-z]+"
)
"""What a help text means literally: options, settings, JSON, wildcards and HTTP paths."""

_COMMON = (
    "Don't ask for confirmation.",
    "Submit the request without waiting",
    "How long to wait for NATS.",
    "Only look in this one of the connector's streams.",
    "Print lines of JSON.",
    "Print a line of JSON for each ",
    "Print each ",
)
"""How the help texts begin whose options the page's introduction describes."""


def reference() -> Iterator[str]:
    """Yield the lines of Markdown for the exit codes and for each command."""
    yield from ("## Exit codes", "", "| Exit code | Meaning |", "| --- | --- |")
    yield from (f"| {code} | {meaning} |" for code, meaning in EXIT_CODES)
    yield from ("", "If you pipe a command into `head`, it can exit with 1 without a message.")
    yield from _subcommands(main, click.Context(main, info_name="mnc", **main.context_settings))


def _subcommands(group: click.Group, parent: click.Context) -> Iterator[str]:
    for name in group.list_commands(parent):
        command = cast("click.Command", group.get_command(parent, name))
        context = click.Context(command, parent, info_name=name)
        yield from _command(command, context)
        if name == "status":
            yield from _status_columns()
        if isinstance(command, click.Group):
            yield from _subcommands(command, context)


def _command(command: click.Command, context: click.Context) -> Iterator[str]:
    yield from ("", f"## `{context.command_path}`")
    if any(isinstance(it, click.Argument) for it in command.params):
        yield from (
            "",
            f"`{context.command_path} {' '.join(command.collect_usage_pieces(context))}`",
        )
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        yield from ("", _markdown(paragraph))
    every = [it for it in command.params if isinstance(it, click.Option)]
    common = [it for it in every if (it.help or "").startswith(_COMMON)]
    options = [it.get_help_record(context) for it in every if it not in common]
    if options:
        yield from ("", "| Option | Meaning |", "| --- | --- |")
    for names, meaning in filter(None, options):
        cells = (f"`{names.replace('INTEGER RANGE', 'N')}`", _markdown(_with_plain_notes(meaning)))
        yield "| " + " | ".join(it.replace("|", r"\|") for it in cells) + " |"
    if common:
        yield from ("", f"Common options: {', '.join(f'`{it.opts[0]}`' for it in common)}.")


def _with_plain_notes(meaning: str) -> str:
    """Turn click's `[default: 5.0; 0.1<=x<=600]` into sentences."""
    text = re.sub(r"([\d.]+)<=x<=([\d.]+)", r"from \1 to \2", meaning).replace("x>=", "at least ")
    return re.sub(r"  \[(.)(.*?)\]", lambda it: f" {it[1].upper()}{it[2]}.", text)


def _markdown(text: str) -> str:
    return _CODE.sub(lambda it: f"`{it[0].strip('`')}`", " ".join(text.split()))


def _status_columns() -> Iterator[str]:
    """Yield the sections of piped output. An empty cluster has all of them, without rows."""
    empty = {
        "ready": True,
        "version": "",
        "uptime_s": 0,
        "database": "",
        "stream": "",
        "streams": [],
        "oplog": {"window_s": None},
        "warnings": [],
        "troubles": [],
        "publishing": {"mode": None},
        "collections": [],
        "cluster": {"node": "", "group": None},
    }
    yield from ("", "| First column, when piped | Further columns |", "| --- | --- |")
    for section in sections(cast("Status", empty), ()):
        yield f"| `{section.title}` | {', '.join(filter(None, section.header)) or 'name, value'} |"
