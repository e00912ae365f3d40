"""Prints styled text and tables on a terminal with rich, with control characters escaped."""

from collections.abc import Iterable, Sequence

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from mnc.quoting import printable, printable_lines


class EscapingConsole(Console):
    """A console of rich that escapes the control characters in whatever it is given.

    The escapes are added after the layout, so a cell stays aligned only if it is `printable`.
    """

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Yield rich's segments. Styles and cursor movements aren't part of their text."""
        for segment in super().render(renderable, options):
            is_text = not segment.control
            yield segment._replace(text=printable_lines(segment.text)) if is_text else segment


def text_table(header: Sequence[str], rows: Iterable[Sequence[str | Text]]) -> Table:
    """Return a table without lines. Its header is left out if all names in it are empty."""
    table = Table.grid(padding=(0, 2, 0, 0))
    table.show_header = any(header)
    for name in header:
        table.add_column(name, header_style="dim", overflow="fold")
    for row in rows:
        # As Text, because rich would interpret markup in a string.
        table.add_row(*(it if isinstance(it, Text) else Text(printable(it)) for it in row))
    return table
