"""Helpers that read the repository's files and run external programs."""

import shutil
import subprocess
import sysconfig
from pathlib import Path

ROOT = Path(__file__).parents[2]


def dockerfile():
    """Return the Dockerfile, with continuation lines joined."""
    return (ROOT / "Dockerfile").read_text().replace("\\\n", "")


def linter(name):
    """Return the path of a linter, which a wheel of the dev group has installed."""
    path = shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name)
    assert path is not None, f"{name} is missing; make the environment with .scripts/venv dev"
    return path


def output_of(*command, text=None):
    done = subprocess.run(
        command, cwd=ROOT, input=text, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
