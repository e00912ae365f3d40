"""Everything that commands print passes through here, and has its control characters escaped.

Callers pass names, ids and the texts of servers as they are. `tests/arch/test_output.py` rejects
other ways to print.
"""

from collections.abc import Iterable

import click

from mnc.support.quoting import printable, printable_json


def print_line(text: str, *, err: bool = False) -> None:
    """Print exactly one line, on standard error if `err` is set."""
    click.echo(printable(text), err=err)


def print_lines(text: str, *, err: bool = False) -> None:
    """Print a text that is meant to have several lines, such as a traceback."""
    for line in text.split("\n"):
        print_line(line, err=err)


def print_row(cells: Iterable[str]) -> None:
    """Print one line of cells that are separated by tabs."""
    click.echo("\t".join(map(printable, cells)))


def print_json(text: str | bytes) -> None:
    """Print JSON without changing its value, or a payload that usually is JSON."""
    click.echo(printable_json(text if isinstance(text, str) else text.decode(errors="replace")))


def tell(text: str) -> None:
    """Print a message for the user on standard error, where it doesn't disturb scripts."""
    print_line(f"mnc: {text}", err=True)
