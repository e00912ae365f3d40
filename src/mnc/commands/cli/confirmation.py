"""Ask before a command skips or repeats changes."""

import sys

import click

from mnc.commands.cli.output import print_line

yes_option = click.option(
    "--yes", "-y", "is_confirmed", is_flag=True, help="Don't ask for confirmation."
)


def confirm(question: str, *, otherwise: str) -> None:
    """Ask on standard error. Raises ClickException with `otherwise` unless the answer is yes."""
    print_line(f"{question} [y/N]", err=True)
    answer = sys.stdin.readline() if sys.stdin else ""
    if answer.strip().lower() not in {"y", "yes"}:
        hint = "" if answer else "; in a script, confirm with --yes"
        raise click.ClickException(f"{otherwise}{hint}")
