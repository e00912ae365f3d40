"""Static checks that CLI output is escaped, and that values in suggested commands are quoted.

Applications often name collections after user input, so a name may contain a terminal escape
sequence or `; rm -r ~`. Neither may take effect when an operator reads mnc's output, or pastes a
command that it suggests into a shell.
"""

import ast
import re
from pathlib import Path

import pytest

from mnc.commands.cli.entry_point import _COMMANDS

_SOURCE = Path(__file__).parents[2] / "src" / "mnc"

_PRINTS = re.compile(
    r"print|(click\.)?(echo|secho|echo_via_pager)|(rich\.)?(console\.)?Console|rich\.print"
    r"|sys\.std(out|err)(\.buffer)?\.write(lines)?"
)
_MAY_PRINT = ("commands/cli/output.py", "commands/embedded/")
"""The embedded servers only report on their own programs."""

_OPTIONS = r"( --?[\w-]+([ =][^\s`;,]+)?)*"
_VALUE = r"""( --?[\w-]+=| )['"]?\Z"""
_MNC = rf"\bmnc ({'|'.join(_COMMANDS)})( retry| discard)?"
_BEFORE_COLLECTION = re.compile(r"\bmnc (snapshot|rewind|pause|resume|verify|preview) \Z")
_NATS = r"\bnats (stream|consumer|kv|object) [\w{}-]+( {})*"
_BEFORE_ARGUMENT = re.compile(f"(`{_MNC}[^`]*|({_MNC}|{_NATS}){_OPTIONS}){_VALUE}")


def _findings(find):
    return [
        f"{path.relative_to(_SOURCE)}:{line}"
        for path in sorted(_SOURCE.rglob("*.py"))
        for line in find(path.read_text())
    ]


def _raw_prints(source):
    """Yield the lines that print without escaping."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and _PRINTS.fullmatch(ast.unparse(node.func)):
            yield node.lineno


def _unquoted_arguments(source):
    """Yield the lines on which an f-string puts a value into a command without quoting it."""
    for node in ast.walk(ast.parse(source)):
        before = ""
        for part in node.values if isinstance(node, ast.JoinedStr) else ():
            if isinstance(part, ast.Constant):
                before += part.value
                continue
            code = ast.unparse(part)
            is_number = re.search(r":\w*[dfg]}", code)
            is_quoted = "collection_argument(" in code or (
                "shell_word" in code and not _BEFORE_COLLECTION.search(before)
            )
            if _BEFORE_ARGUMENT.search(before) and not (is_quoted or is_number):
                yield part.lineno
            before += "{}"


def test_cli_output_is_printed_only_through_the_escaping_helpers():
    """Code must print with `cli.output`, or with `cli.console.EscapingConsole` for tables."""
    assert [it for it in _findings(_raw_prints) if not it.startswith(_MAY_PRINT)] == []


def test_values_in_shell_commands_that_mnc_suggests_are_quoted():
    """Use `collection_argument` or `shell_word` of `mnc.support.quoting`, or `:d` for a number."""
    assert _findings(_unquoted_arguments) == []


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ('f"`mnc resume {name}` lets it continue"', True),
        ('f"run mnc snapshot {name}"', True),
        ("f\"run mnc snapshot '{name}'\"", True),
        ('f"`mnc snapshot {shell_word(name)}`"', True),
        ('f"`mnc dead-letters retry --all --collection {name}`"', True),
        ('f"run: nats stream edit {name} --ack"', True),
        ('f"nats stream edit {shell_word(name)} --subjects={subjects}"', True),
        ('f"`mnc resume {collection_argument(name)}` lets {name} continue"', False),
        ('f"nats stream edit {shell_word(name)} --max-bytes={size:d}; {name} is full"', False),
        ('f"`mnc status` shows {name}"', False),
    ],
)
def test_the_quoting_check_detects_unquoted_values_in_suggested_commands(source, is_found):
    """The check flags f-string values inside a shell command, but not in the text around it."""
    assert bool(list(_unquoted_arguments(source))) == is_found


@pytest.mark.parametrize("call", ["click.echo(x)", "Console().print(x)", "sys.stdout.write(x)"])
def test_the_output_check_detects_calls_that_print_without_escaping(call):
    """The check recognises `click.echo`, rich's `Console` and `sys.stdout.write`."""
    assert list(_raw_prints(call)) == [1]
