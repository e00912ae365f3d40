"""The help, errors and exit codes of the command line."""

import json
import os
import subprocess
import sys
from types import ModuleType

import click
import pytest

from mnc import __version__
from mnc.commands.cli import main, run
from mnc.commands.cli.serve import SettingsCommand
from mnc.config import setting_descriptions
from mnc.errors import ConfigError, NatsUnavailableError, SourceUnavailableError

_COMMANDS = main.list_commands(click.Context(main))


@pytest.fixture
def serve(monkeypatch):
    def replace(callback):
        module = ModuleType("mnc.commands.cli.serve")
        vars(module)["serve"] = click.command("serve")(callback)
        monkeypatch.setitem(sys.modules, "mnc.commands.cli.serve", module)

    return replace


def _raises(error):
    def callback():
        raise error

    return callback


def test_help_lists_commands_exit_codes_and_how_to_get_started(capsys):
    """`mnc --help` points new users to `mnc up --demo`."""
    assert run(["--help"]) == 0
    out = capsys.readouterr().out
    for word in (*_COMMANDS, "JetStream", "mnc up --demo", "Exit codes", "130"):
        assert word in out


@pytest.mark.parametrize(
    ("script", "slow"),
    [
        ("from mnc.commands.cli import run; run(['--help'])", "trio pymongo nats pydantic rich"),
        ("import mnc.commands.cli.check", "hypercorn mnc.service prometheus_client"),
    ],
)
def test_commands_import_only_what_they_need(script, slow):
    """`mnc --help` must respond quickly, and imports take half the run time of `mnc check`."""
    script = f"import sys; {script}; assert not {set(slow.split())} & sys.modules.keys()"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)
    assert done.stderr == b""


@pytest.mark.parametrize("name", _COMMANDS)
def test_every_command_has_help(name, capsys):
    """Each registered subcommand can be imported and responds to `--help`."""
    assert run([name, "--help"]) == run([name, "-h"]) == 0
    assert f"mnc {name}" in capsys.readouterr().out


def test_version_is_the_package_version(capsys):
    """`mnc --version` prints one line with the package's version."""
    assert run(["--version"]) == 0
    assert capsys.readouterr().out == f"mnc {__version__}\n"


@pytest.mark.parametrize("args", [["srve"], ["--bogus"], [], ["migrate", "--tokens", "x."]])
def test_a_usage_error_exits_with_code_2(args, capsys):
    """An unknown command or option prints a hint on standard error."""
    assert run(args) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert "--help" in captured.err


@pytest.mark.parametrize(
    ("error", "code", "lines"),
    [
        (ConfigError("HTTP_PORT", "found 'x'"), 2, ["mnc: HTTP_PORT: found 'x'"]),
        (ConfigError("A", "x\nB: y"), 2, ["mnc: A: x", "mnc: B: y"]),
        (SourceUnavailableError("no primary", remedy="start it"), 1, ["mnc: no primary; start it"]),
        (
            ExceptionGroup(
                "nursery",
                [
                    NatsUnavailableError("no NATS"),
                    ExceptionGroup("", [ConfigError("A", "x"), NatsUnavailableError("no NATS")]),
                ],
            ),
            2,
            ["mnc: no NATS", "mnc: A: x"],
        ),
        (ExceptionGroup("", [NatsUnavailableError("no NATS")]), 1, ["mnc: no NATS"]),
        (click.ClickException("no"), 1, ["Error: no"]),
        (click.exceptions.Exit(3), 3, []),
    ],
)
def test_an_expected_error_is_printed_without_a_traceback(serve, capsys, error, code, lines):
    """Each distinct error of an exception group gets a line. The error type sets the exit code."""
    serve(_raises(error))
    assert run(["serve"]) == code
    captured = capsys.readouterr()
    assert captured.err.splitlines() == lines
    assert captured.out == ""


@pytest.mark.parametrize(
    "error",
    [
        KeyboardInterrupt(),
        BaseExceptionGroup("", [KeyboardInterrupt()]),
        BaseExceptionGroup("", [KeyboardInterrupt(), NatsUnavailableError("no NATS")]),
    ],
)
def test_an_interrupt_exits_with_code_130(serve, capsys, error):
    """Ctrl-C prints no traceback, even if it arrives inside an exception group."""
    serve(_raises(error))
    assert run(["serve"]) == 130
    assert "Traceback" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "error",
    [RuntimeError("secret"), ExceptionGroup("", [RuntimeError("secret"), ConfigError("A", "x")])],
)
def test_an_unexpected_exception_prints_its_traceback_but_not_its_message(serve, capsys, error):
    """The exception's type and stack are printed, but not its message, which may quote a document.

    This also applies if the exception is in an exception group together with an expected error.
    """
    serve(_raises(error))
    assert run(["serve"]) == 1
    shown = capsys.readouterr().err
    assert "in callback" in shown
    assert "RuntimeError\n" in shown
    assert "secret" not in shown


@pytest.mark.parametrize(
    "ending",
    [
        "click.echo('x' * 100_000)",
        "print('short')",
        "raise ExceptionGroup('', [BrokenPipeError()])",
    ],
)
def test_a_closed_pipe_prints_no_error(ending):
    """A pipeline such as `mnc tail | head` exits quietly when `head` does."""
    script = (
        "import sys, types, click; from mnc.commands.cli import run\n"
        "def serve():\n"
        f"    {ending}\n"
        "module = types.ModuleType('serve')\n"
        "module.serve = click.command('serve')(serve)\n"
        "sys.modules['mnc.commands.cli.serve'] = module\n"
        "sys.exit(run(['serve']))"
    )
    reader, writer = os.pipe()
    os.close(reader)
    try:
        done = subprocess.run(
            [sys.executable, "-c", script], stdout=writer, stderr=subprocess.PIPE, check=False
        )
    finally:
        os.close(writer)
    assert done.stderr == b""
    assert done.returncode == 1


def test_help_lists_every_setting(capsys):
    """`mnc serve --help` shows each setting with its default, or marks it as required."""
    command = SettingsCommand("serve", help="Run.")
    command.main(["--help"], standalone_mode=False)
    words = capsys.readouterr().out.split()
    for row in setting_descriptions():
        assert row.name in words
        assert ("[required]" if row.default is None else f"default{row.default}]") in "".join(words)
    assert "MNC_CONFIG" in words


@pytest.fixture
def only(monkeypatch):
    def replace(environ):
        for name in os.environ:
            monkeypatch.delenv(name)
        for name, value in environ.items():
            monkeypatch.setenv(name, value)

    return replace


_ENOUGH = {"MONGO_URI": "mongodb://u:hush@h/shop", "MONGO_WATCH_COLLECTIONS": "users"}


def test_mnc_config_shows_the_effective_settings(only, capsys):
    """Secrets are masked, and misspelt variables are reported."""
    only(_ENOUGH | {"HTTP_PROT": "1"})
    assert run(["config"]) == 0
    shown = capsys.readouterr()
    assert "MONGO_URI\tmongodb://***@h/shop\tenvironment\n" in shown.out
    assert "HTTP_PORT\t3000\tdefault\n" in shown.out
    assert "NATS_TOKEN\tunset\tdefault\n" in shown.out
    assert "hush" not in shown.out
    assert "the variable HTTP_PROT isn't a setting; if you meant HTTP_PORT" in shown.err


def test_mnc_config_can_print_json(only, capsys):
    """With `--json`, the value of an unset setting is null."""
    only(_ENOUGH)
    assert run(["config", "--json"]) == 0
    settings = json.loads(capsys.readouterr().out)["settings"]
    assert {"name": "NATS_TOKEN", "value": None, "source": "default", "path": None} in settings


@pytest.mark.parametrize(
    ("command", "watched", "said"),
    [
        (
            ["snapshot", "movies"],
            "users,crm.movies",
            "watched collection; did you mean 'crm.movies'?",
        ),
        (["snapshot", "crm.users"], "users,crm.movies", "'crm.users' is not a watched collection"),
        (["snapshot", "users", "--cancel", "--where", '{"a": 1}'], "users", "--where"),
        (["pause", "tenant_*.orders"], "tenant_*.orders", "is a glob"),
        (["verify", "orders_*"], "users", "is a glob"),
        (["rewind", "users", "--ago", "25000d"], "users", "1970"),
        (["preview", "--ago", "999999999999d"], "users", "100 years"),
        (["rewind", "users", "--to", "1066-10-14"], "users", "1970"),
        (["migrate"], "users,crm.movies", "the database of MONGO_URI"),
        (["migrate"], "users,orders_*", "remove globs"),
    ],
)
def test_invalid_command_arguments_are_rejected_before_connecting(
    monkeypatch, capsys, command, watched, said
):
    """Examples are an unwatched collection, a glob in place of a name, and a time before 1970."""
    monkeypatch.setenv("MONGO_URI", "mongodb://127.0.0.1:1/shop")
    monkeypatch.setenv("MONGO_WATCH_COLLECTIONS", watched)
    assert run(command) == 2
    assert said in capsys.readouterr().err


def test_migrate_rejects_a_configuration_with_several_streams(monkeypatch, capsys, tmp_path):
    """`mnc migrate`, which takes over from a previous connector, handles one stream at a time.

    The error advises running the command once for each stream.
    """
    path = tmp_path / "mnc.toml"
    path.write_text('[[collections]]\nmatch = "users"\nnats_stream_name = "own"\n')
    monkeypatch.setenv("MNC_CONFIG", str(path))
    monkeypatch.setenv("MONGO_URI", "mongodb://127.0.0.1:1/shop")
    monkeypatch.setenv("MONGO_WATCH_COLLECTIONS", "users,movies")
    assert run(["migrate"]) == 2
    said = capsys.readouterr().err
    assert said.startswith(
        "mnc: MNC_CONFIG: [[collections]] sections publish to additional streams: own; "
    )
    assert "for each stream without MNC_CONFIG" in said


def test_mnc_serve_does_not_import_the_rich_library():
    """By default, structlog imports Rich if it is installed, which costs 3 MB per instance."""
    script = (
        "import sys; from mnc.__main__ import main; sys.argv = ['mnc', 'serve', '--help']\n"
        "try: main()\n"
        "finally: assert 'mnc.service' in sys.modules and 'rich' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script], check=True, capture_output=True)


@pytest.mark.parametrize("command", ["up", "serve"])
def test_windows_is_told_where_to_run_the_service(command, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "fcntl", None)
    assert run([command]) == 1
    assert "run it in WSL 2" in capsys.readouterr().err
