"""Prints styled text and tables on a terminal with rich, with control characters escaped."""

import sys
from collections.abc import Iterable, Sequence

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from mnc.commands.cli.output import print_row
from mnc.support.quoting import printable, printable_lines


class EscapingConsole(Console):
    """A rich console that escapes the control characters in everything it prints.

    Escaping happens after layout, so pass cells through `printable` to keep a table aligned.
    """

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Yield rich's segments. Styles and cursor movements aren't part of their text."""
        for segment in super().render(renderable, options):
            is_text = not segment.control
            yield segment._replace(text=printable_lines(segment.text)) if is_text else segment


def text_table(header: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> Table:
    """Return a table without borders. The header is omitted if all of its names are empty."""
    table = Table.grid(padding=(0, 2, 0, 0))
    table.show_header = any(header)
    for name in header:
        table.add_column(name, header_style="dim", overflow="fold")
    for row in rows:
        # As Text, because rich would interpret markup in a string.
        table.add_row(*(it if isinstance(it, Text) else Text(printable(it)) for it in row))
    return table


def print_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table on a terminal, or to a pipe, the rows alone with tabs between their cells."""
    if sys.stdout.isatty():
        EscapingConsole().print(text_table(header, rows))
    else:
        for row in rows:
            print_row(row)
