"""`.scripts/run` works from any folder."""

import shutil
import subprocess
from pathlib import Path

_RUN = Path(__file__).parents[2] / ".scripts" / "run"


def test_the_run_script_keeps_its_data_in_the_checkout(tmp_path):
    """`.scripts/run` passes the checkout's `.mnc` folder to `mnc up` from any directory."""
    checkout = tmp_path / "a checkout"
    scripts, programs = checkout / ".scripts", checkout / "bin"
    for folder, name, line in (
        (scripts, "venv", f"echo '{checkout}'"),
        (programs, "mnc", "echo $@"),
    ):
        folder.mkdir(parents=True)
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(0o700)
    shutil.copy(_RUN, scripts)
    said = subprocess.check_output([scripts / "run", "--reset"], cwd="/", text=True)
    assert said == f"up --demo --data-dir {checkout}/.mnc --reset\n"
