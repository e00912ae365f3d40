"""The parts of `mnc-postgres` that need no server."""

import re
import subprocess
import sys

from mnc_postgres.options import parse
from tests.support.consumers import copy_clients, run_tool
from tests.support.sinks import SINK


def test_the_version_is_that_of_the_running_code(tmp_path):
    """Installed, or in a checkout beside another release. It shows whether a rollout is done."""
    site, checkout = tmp_path / "site", copy_clients(tmp_path) / "clients" / "python"
    project = checkout / "pyproject.toml"
    project.write_text(re.sub(r"(?m)^version = .*", 'version = "7.0.1"', project.read_text()))
    options = ["--quiet", "--no-deps", "--no-build-isolation", "--target", site]
    run_tool(sys.executable, "-m", "pip", "install", *options, ".", cwd=checkout)
    project.write_text(project.read_text().replace("7.0.1", "7.0.2"))
    for path, version in (f"{site}:{checkout}", "7.0.1"), (f"{checkout}:{site}", "7.0.2"):
        printed = subprocess.check_output([*SINK, "--version"], env={"PYTHONPATH": path}, text=True)
        assert printed == f"mnc-postgres {version}\n"


def test_new_options_leave_abbreviations_valid():
    """Scripts may have them."""
    options = parse(["users", "--ver", "--st", "other"], {})
    assert (options.verify, options.stream) == (True, "other")
