"""Percentiles, costs an event, and tables."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import median

RAW = "raw change stream"
"""The row of a client that only reads the change stream, and publishes nothing."""

Rounds = Mapping[str, Sequence[Sequence[float | None]]]
"""The figures of each round, by the name of their row. None stands for an empty cell."""


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return a percentile by the nearest rank. `share` is from 0 to 1, and `ordered` is sorted."""
    rank = math.ceil(share * len(ordered))
    return ordered[max(rank, 1) - 1]


def per_event_us(spent_s: float, events: int) -> float:
    """Return the microseconds for each event."""
    return spent_s / events * 1e6


def with_ratio_to_raw(rounds: Rounds) -> Rounds:
    """Add a second column: the first one, a rate, divided by the median rate of the row `RAW`.

    With one divisor for all rounds, a printed ratio is the quotient of two printed rates.
    """
    raw_per_s = median(figures[0] or 0 for figures in rounds[RAW])
    return {
        name: [(per_s, (per_s or 0) / raw_per_s, *rest) for per_s, *rest in of_name]
        for name, of_name in rounds.items()
    }


def print_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a title and a table in Markdown."""
    print(f"{title}:\n\n{markdown_table(columns, list(rows))}\n", flush=True)


def print_medians(title: str, formats: Mapping[str, str], rounds: Rounds) -> None:
    """Print a table with a row for each name in `rounds`, which has the medians of its rounds.

    `formats` has the format of each column.
    """

    def cell(form: str, figures: Sequence[float | None]) -> str:
        known = [figure for figure in figures if figure is not None]
        return form.format(median(known)) if known else ""

    rows = [
        (name, *map(cell, formats.values(), zip(*figures, strict=True)))
        for name, figures in rounds.items()
    ]
    print_table(title, ("", *formats), rows)


def markdown_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table in Markdown, with the first column aligned left and the others right."""
    widths = [max(len(row[place]) for row in (columns, *rows)) for place, _ in enumerate(columns)]

    def line(cells: Sequence[str]) -> str:
        (first, *others), (width, *other_widths) = cells, widths
        aligned = (cell.rjust(space) for cell, space in zip(others, other_widths, strict=True))
        return f"| {' | '.join((first.ljust(width), *aligned))} |"

    ruler = ["-" * widths[0], *(f"{'-' * (width - 1)}:" for width in widths[1:])]
    return "\n".join(map(line, (columns, ruler, *rows)))
