"""Finds the programs that `.ci/tools` installs into the virtual environment, such as kustomize."""

import os
import sys
from pathlib import Path

FOLDER = Path(sys.prefix) / "servers" / "programs"


class GeneratorError(Exception):
    """A program that a generator needs is missing or has failed."""


def put_on_path() -> None:
    """Put the installed programs first on this process's PATH."""
    os.environ["PATH"] = f"{FOLDER / 'bin'}{os.pathsep}{os.environ['PATH']}"
