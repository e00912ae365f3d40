"""`mnc check`: runs the checks in `mnc.commands.check`, and prints their findings."""

import sys
from dataclasses import asdict

import click
import trio

from mnc.commands.check.report import terminal_report
from mnc.commands.check.servers import check_servers
from mnc.commands.check.settings import settings_findings
from mnc.commands.cli.command_settings import SETTINGS_HELP, command_settings
from mnc.commands.cli.console import EscapingConsole
from mnc.commands.cli.options import timeout_option
from mnc.commands.cli.output import print_json, print_row
from mnc.config import load_safe_settings
from mnc.support.json_text import to_indented_json


@click.command(epilog=SETTINGS_HELP)
@timeout_option("How long to wait for each server.")
@click.option("--json", "as_json", is_flag=True, help="Print the findings as one JSON object.")
def check(timeout_s: float, *, as_json: bool) -> int:
    """Test the settings against MongoDB and NATS, and suggest fixes.

    Changes nothing on either server. On a terminal, the output is a table. Piped, each finding is a
    line of tab-separated fields: the level (ok, unknown, warning or problem), the area, the check,
    the result and any remedy. What the command had no time to examine has the level unknown.

    The exit code is 1 if a problem keeps `mnc serve` from working, and 2 if a setting is wrong.
    HTTP_PORT isn't tested, because a running instance may be using it.
    """
    settings = command_settings(load_safe_settings)
    findings = [*settings_findings(settings), *trio.run(check_servers, settings, timeout_s)]
    if as_json:
        print_json(to_indented_json({"findings": [asdict(finding) for finding in findings]}))
    elif sys.stdout.isatty():
        EscapingConsole().print(terminal_report(findings))
    else:
        for it in findings:
            print_row((it.level, it.area, it.check, it.found, *filter(None, [it.remedy])))
    return 1 if any(finding.level == "problem" for finding in findings) else 0
