"""Printed names are escaped, so they can't control a terminal or run commands in a shell."""

import io
import json
import subprocess

import pytest
import structlog
from rich.text import Text

from mnc.commands.cli.console import EscapingConsole
from mnc.commands.cli.output import print_json, print_line, print_row
from mnc.support.quoting import collection_argument, shell_word
from mnc.telemetry.logging import configure_logging

_NAMES = [
    "R&D; touch oops",
    "bob's notes",
    "it's; touch oops; 'tis",
    'a"; touch oops; "',
    "a'\"; touch oops; \"'",
    "`touch oops`",
    "$(touch oops)",
    "a\\'; touch oops #",
    "100%s! > oops",
    "-x\ntouch oops",
    "größe\x1b]0;title\x07",
    "~",
    "",
]
_CONTROLS = "\x1b]0;title\x07\x9b2J\r\x08\u202e"


def _arguments(shell, words, folder):
    """Return the arguments that a program receives if `words` follow its name in a shell."""
    script = f"printf '%s\\0' {words}"
    done = subprocess.run([shell, "-c", script], cwd=folder, capture_output=True, check=False)
    return done.stdout.decode().split("\0")[:-1]


@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize("name", _NAMES)
def test_a_shell_reads_a_quoted_name_as_one_argument(shell, name, tmp_path):
    """The quoted name is printable, and has no backtick to break up a suggested command."""
    word = shell_word(name)
    assert word.isprintable()
    assert "`" not in word
    assert _arguments(shell, word, tmp_path) == [name]


@pytest.mark.parametrize("name", _NAMES)
def test_a_quoted_name_copied_from_json_output_cannot_inject_shell_commands(name, tmp_path):
    """`mnc` suggests shell commands that contain collection names, also in JSON logs and `/readyz`.

    JSON adds a backslash before each double quote, which breaks ordinary shell quoting if a user
    pastes the command as it is. Even then, a name such as `it's; touch oops; 'tis` must not run
    `touch`.
    """
    _arguments("bash", json.dumps(shell_word(name))[1:-1], tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_shell_quoting_keeps_trailing_line_feeds_of_a_name(tmp_path):
    """If the line feeds were lost, a suggested command would refer to a different collection."""
    assert _arguments("bash", shell_word("users\n\n"), tmp_path) == ["users\n\n"]


def test_suggested_commands_leave_plain_names_unquoted_and_protect_leading_dashes():
    """Scripts may parse these commands. A collection named `--cancel` is preceded by `--`."""
    assert collection_argument("shop.order_items-2") == "shop.order_items-2"
    assert collection_argument("--cancel") == "-- --cancel"


def test_tabs_and_line_feeds_in_printed_names_are_escaped(capsys):
    """Scripts split the output at line feeds and tabs."""
    print_row(["größe\tb\nc", "ok"])
    print_line(f"a\n{_CONTROLS}")
    row, line = capsys.readouterr().out.split("\n")[:-1]
    assert row == "größe\\tb\\nc\tok"
    assert line.isprintable()


def test_json_output_escapes_control_characters_without_changing_the_value(capsys):
    """JSON allows some control characters unescaped, but a terminal would interpret them."""
    print_json(json.dumps(f"größe{_CONTROLS}", ensure_ascii=False).encode())
    line = capsys.readouterr().out.removesuffix("\n")
    assert line.isprintable()
    assert "größe" in line
    assert json.loads(line) == f"größe{_CONTROLS}"


def test_console_output_keeps_its_styles_but_escapes_control_characters_in_text():
    """By default, the Rich library passes escape sequences through to the terminal."""
    screen = io.StringIO()
    console = EscapingConsole(file=screen, force_terminal=True, color_system="standard")
    console.print(Text(_CONTROLS, "bold"))
    assert screen.getvalue().removeprefix("\x1b[1m").removesuffix("\x1b[0m\n").isprintable()


@pytest.mark.parametrize("name", _NAMES)
def test_the_console_log_prints_suggested_commands_ready_to_paste(name):
    """The text log prints a suggested command, such as `mnc resume NAME`, as it must be typed.

    Formatting that field with Python's `repr` would put backslashes before the quotes around the
    name, and break the command. Control characters in the other fields are still escaped.
    """
    configure_logging("info", "console", log := io.StringIO())
    command = f"`mnc resume {collection_argument(name)}`"
    structlog.get_logger().info(_CONTROLS, collection=_CONTROLS, names=[_CONTROLS], remedy=command)
    assert log.getvalue().removesuffix("\n").isprintable()
    assert command in log.getvalue()
