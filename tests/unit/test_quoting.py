"""A name can neither control a terminal nor run in a shell."""

import io
import json
import subprocess

import pytest
import structlog
from rich.text import Text

from mnc.cli.console import EscapingConsole
from mnc.cli.output import print_json, print_line, print_row
from mnc.quoting import collection_argument, shell_word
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
    """Return what a program gets if `words` are pasted behind its name."""
    script = f"printf '%s\\0' {words}"
    done = subprocess.run([shell, "-c", script], cwd=folder, capture_output=True, check=False)
    return done.stdout.decode().split("\0")[:-1]


@pytest.mark.parametrize("shell", ["sh", "bash"])
@pytest.mark.parametrize("name", _NAMES)
def test_a_shell_reads_a_quoted_name_as_one_argument(shell, name, tmp_path):
    """The word survives escaping, and doesn't end the backticks around a suggested command."""
    word = shell_word(name)
    assert word.isprintable()
    assert "`" not in word
    assert _arguments(shell, word, tmp_path) == [name]


@pytest.mark.parametrize("name", _NAMES)
def test_a_command_that_is_copied_out_of_json_runs_no_part_of_the_name(name, tmp_path):
    """People copy from the JSON log and from `curl /readyz`, backslashes included."""
    _arguments("bash", json.dumps(shell_word(name))[1:-1], tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_line_feeds_at_the_end_of_a_name_are_kept(tmp_path):
    """Otherwise the command would name another collection."""
    assert _arguments("bash", shell_word("users\n\n"), tmp_path) == ["users\n\n"]


def test_an_ordinary_name_has_no_quotes_and_no_name_is_an_option():
    """Scripts may parse the suggested commands."""
    assert collection_argument("shop.order_items-2") == "shop.order_items-2"
    assert collection_argument("--cancel") == "-- --cancel"


def test_a_name_adds_neither_a_line_nor_a_column(capsys):
    """Scripts split the output at line feeds and tabs."""
    print_row(["größe\tb\nc", "ok"])
    print_line(f"a\n{_CONTROLS}")
    row, line = capsys.readouterr().out.split("\n")[:-1]
    assert row == "größe\\tb\\nc\tok"
    assert line.isprintable()


def test_escaped_json_has_the_same_value(capsys):
    """JSON itself allows some of the control characters."""
    print_json(json.dumps(f"größe{_CONTROLS}", ensure_ascii=False).encode())
    line = capsys.readouterr().out.removesuffix("\n")
    assert line.isprintable()
    assert "größe" in line
    assert json.loads(line) == f"größe{_CONTROLS}"


def test_a_table_keeps_its_colors_but_not_the_controls_in_its_text():
    """Rich passes escape sequences through."""
    screen = io.StringIO()
    console = EscapingConsole(file=screen, force_terminal=True, color_system="standard")
    console.print(Text(_CONTROLS, "bold"))
    assert screen.getvalue().removeprefix("\x1b[1m").removesuffix("\x1b[0m\n").isprintable()


@pytest.mark.parametrize("name", _NAMES)
def test_the_console_log_shows_a_command_as_it_has_to_be_pasted(name):
    """Python's `repr` would put backslashes before the quotes."""
    configure_logging("info", "console", log := io.StringIO())
    command = f"`mnc resume {collection_argument(name)}`"
    structlog.get_logger().info(_CONTROLS, collection=_CONTROLS, names=[_CONTROLS], remedy=command)
    assert log.getvalue().removesuffix("\n").isprintable()
    assert command in log.getvalue()
