"""The parts of `mnc-postgres` that need no server."""

import re
import subprocess
import sys

from mnc_postgres.options import parse
from tests.support.consumers import copy_clients, run_tool
from tests.support.sinks import SINK


def test_the_version_option_prints_the_version_of_the_code_that_is_running(tmp_path):
    """Operators use `--version` to confirm a rollout, so it must not report another copy.

    The test puts an installed package and a checkout of another version on the path, in both
    orders.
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
    """Scripts may use `--ver` and `--st`, which newer options would have made ambiguous."""
    options = parse(["users", "--ver", "--st", "other"], {})
    assert (options.verify, options.stream) == (True, "other")
