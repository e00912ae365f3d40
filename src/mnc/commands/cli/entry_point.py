"""The list of commands and the exit codes. Commands are imported lazily, to keep `--help` fast."""

import importlib
import io
import os
import sys
from collections.abc import Sequence
from importlib.util import find_spec

import click

from mnc import __version__
from mnc.commands.cli.output import print_line, print_lines
from mnc.errors import ConfigError, MncError, leaves_of, traceback_of

_EXIT_FAILURE = 1
_EXIT_CONFIG = 2
_EXIT_INTERRUPTED = 130  # 128 + SIGINT, as a shell reports it

_GROUPS = {
    "Commands to set up and run": {
        "up": "Try mnc with embedded servers, sample data and a live view.",
        "config": "Show the effective settings and their sources.",
        "check": "Test the settings against MongoDB and NATS.",
        "preview": "Print sample messages without publishing them.",
        "serve": "Run the connector, with settings from the environment.",
        "migrate": "Take over from another connector without losing events.",
    },
    "Commands to observe": {
        "status": "Show the state, lag and problems of each collection.",
        "tail": "Follow the events in the stream.",
        "workers": "List the workers, and unblock, restart or remove one.",
        "wait": "Wait until every change so far is published and handled.",
        "verify": "Compare the stream with the collections.",
    },
    "Commands to control publishing": {
        "snapshot": "Publish the existing documents of collections.",
        "rewind": "Republish the changes since an earlier time.",
        "pause": "Pause publishing for collections.",
        "resume": "Resume paused collections.",
    },
    "Commands to recover": {
        "dead-letters": "List, retry or discard events that could not be published.",
        "dismiss": "Accept recorded losses, and stop reporting them.",
        "forget": "Discard the position of collections, and start over.",
    },
}
_COMMANDS = [name for group in _GROUPS.values() for name in group]

_NEED_UNIX = {"up", "serve"}
"""These commands lock files or handle SIGHUP. A system without the module `fcntl` has neither."""

_FIRST_STEPS = [
    ("mnc up --demo", "try it out; needs no settings or servers"),
    ("mnc serve --help", "list all settings"),
    ("mnc check", "test your settings against your servers"),
    ("mnc preview", "see what would be published"),
    ("mnc serve", "run the connector"),
    ("mnc status", "check the running connector"),
]

EXIT_CODES = [
    ("0", "success"),
    (str(_EXIT_FAILURE), "failure; the last line says why"),
    (str(_EXIT_CONFIG), "invalid setting or argument"),
    ("3", "`verify` found no difference, but couldn't compare everything"),
    (str(_EXIT_INTERRUPTED), "interrupted"),
]


class UnsupportedSystemError(MncError, kind="unsupported_system"):
    """A command can't run on this operating system."""


class _Commands(click.Group):
    """A group whose commands are in modules of this package."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 click's signature
        return list(_COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002 click's signature
        if cmd_name not in _COMMANDS:
            return None
        if cmd_name in _NEED_UNIX and find_spec("fcntl") is None:
            raise UnsupportedSystemError(
                f"`mnc {cmd_name}` needs Linux or macOS",
                remedy="on Windows, run it in WSL 2, or in a Linux container",
            )
        name = cmd_name.replace("-", "_")
        module = "pause" if name == "resume" else name
        command: click.Command = getattr(
            importlib.import_module(f"mnc.commands.cli.{module}"), name
        )
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002 click's signature
        width = max(map(len, _COMMANDS))
        for title, group in _GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in group.items()])
        with formatter.section("First steps"):
            formatter.write_dl(_FIRST_STEPS)
        with formatter.section("Exit codes"):
            formatter.write_dl(EXIT_CODES)


@click.group(cls=_Commands, context_settings={"help_option_names": ["--help", "-h"]})
@click.version_option(__version__, message="%(prog)s %(version)s")
def main() -> None:
    """Change data capture (CDC) from MongoDB to NATS JetStream.

    Publishes every change of the watched collections exactly once, and in order.
    """


def run(args: Sequence[str] | None = None) -> int:
    """Run a command line and return its exit code.

    `args` defaults to the process's arguments. An MncError becomes a line on standard error; other
    errors are bugs, and become a traceback.
    """
    try:
        result = main.main(args, prog_name="mnc", standalone_mode=False)
        sys.stdout.flush()
    except click.ClickException as error:
        error.show(usage := io.StringIO())
        print_lines(usage.getvalue().removesuffix("\n"), err=True)
        return error.exit_code
    except BaseException as error:
        code = _explain(list(leaves_of(error)))
        if code is not None:
            return code
        if not isinstance(error, Exception):
            raise
        # Python's own traceback would include the message, which may contain a document or a
        # password.
        print_lines(traceback_of(error), err=True)
        return _EXIT_FAILURE
    return result if isinstance(result, int) else 0


def _explain(errors: list[BaseException]) -> int | None:
    """Print expected errors and return the exit code. If any is a bug, only return None."""
    interrupts = [e for e in errors if isinstance(e, KeyboardInterrupt | click.Abort)]
    expected = [e for e in errors if isinstance(e, MncError)]
    pipes = [e for e in errors if isinstance(e, BrokenPipeError)]
    if len(interrupts) + len(expected) + len(pipes) < len(errors):
        return None
    for line in dict.fromkeys(line for error in expected for line in str(error).split("\n")):
        print_line(f"mnc: {line}", err=True)
    if interrupts:
        return _EXIT_INTERRUPTED
    if expected:
        return _EXIT_CONFIG if any(isinstance(e, ConfigError) for e in expected) else _EXIT_FAILURE
    # The reader has closed standard output. Redirect it, or Python's flush at exit would fail.
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return _EXIT_FAILURE
