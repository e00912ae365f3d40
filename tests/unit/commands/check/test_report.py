"""The report of `mnc check` on a terminal."""

from io import StringIO

import pytest
from rich.console import Console

from mnc.commands.check.finding import Finding
from mnc.commands.check.report import terminal_report

_FINDINGS = {
    level: Finding(area="NATS", check="limits", level=level, found="[red]10", remedy="raise [it]")
    for level in ("ok", "unknown", "warning", "problem")
}


@pytest.mark.parametrize(
    ("levels", "conclusion"),
    [
        (["ok", "unknown"], "No problems and 0 warnings: `mnc serve` can run"),
        (["ok", "warning"], "No problems and 1 warning:"),
        (["problem", "problem", "warning"], "2 problems and 1 warning: fix the problems"),
    ],
)
def test_the_terminal_report_shows_remedies_and_a_summary(levels, conclusion):
    """`mnc check` prints a finding's remedy below it, and ends by counting problems and warnings.

    Text in a finding that looks like Rich markup, such as `[red]`, is printed literally.
    """
    written = StringIO()
    Console(file=written, width=100).print(terminal_report([_FINDINGS[it] for it in levels]))
    area, found, remedy, *_, last = [line.rstrip() for line in written.getvalue().splitlines()]
    assert area == "NATS"
    assert found.endswith("[red]10")
    assert remedy.endswith("-> raise [it]")
    assert last.startswith(conclusion)
