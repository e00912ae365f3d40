"""The parts of `mnc-postgres` that need no server."""

import re
import subprocess
import sys

from mnc_postgres.options import parse
from tests.support.consumers import copy_clients, run_tool
from tests.support.sinks import SINK


def test_the_version_option_prints_the_version_of_the_code_that_is_running(tmp_path):
    """Operators confirm a rollout with `mnc-postgres --version`, so it must name the running code.

    The test puts an installed package and a source checkout with different versions on PYTHONPATH,
    in both orders. The version of the first entry must be printed.
    """
    site, checkout = tmp_path / "site", copy_clients(tmp_path) / "clients" / "python"
    project = checkout / "pyproject.toml"
    project.write_text(re.sub(r"(?m)^version = .*", 'version = "7.0.1"', project.read_text()))
    options = ["--quiet", "--no-deps", "--no-build-isolation", "--target", site]
    run_tool(sys.executable, "-m", "pip", "install", *options, ".", cwd=checkout)
    project.write_text(project.read_text().replace("7.0.1", "7.0.2"))
    for path, version in (f"{site}:{checkout}", "7.0.1"), (f"{checkout}:{site}", "7.0.2"):
        printed = subprocess.check_output([*SINK, "--version"], env={"PYTHONPATH": path}, text=True)
        assert printed == f"mnc-postgres {version}\n"


def test_option_abbreviations_from_earlier_versions_still_work():
    """`mnc-postgres` still reads `--ver` as `--verify`, and `--st` as `--stream`.

    The newer options `--version` and `--stored-columns` would otherwise make both ambiguous.
    """
    options = parse(["users", "--ver", "--st", "other"], {})
    assert (options.verify, options.stream) == (True, "other")
