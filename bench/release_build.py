"""Build an earlier commit of mnc, to measure it in the same run as the working tree."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import click

CURRENT = "current"
"""The name of the working tree in tables."""

_ROOT = Path(__file__).parents[1]


def build_versions(commit: str, folder: Path) -> Mapping[str, Mapping[str, str]]:
    """Return the environment that makes `mnc serve` run as `commit`, and as the working tree.

    The commit is built in `folder`, with its own compiled module. It uses the installed libraries.
    Raises ClickException if the repository doesn't have the commit.
    """
    archive = subprocess.run(
        ["git", "archive", commit],  # noqa: S607 - wherever git is installed
        cwd=_ROOT,
        capture_output=True,
        check=False,
    )
    if archive.returncode != 0:
        raise click.ClickException(
            f"commit {commit} isn't in this repository; in a shallow clone, run "
            "`git fetch --unshallow`"
        )
    source, installed = folder / "source", folder / "installed"
    source.mkdir()
    subprocess.run(["tar", "--extract"], cwd=source, input=archive.stdout, check=True)  # noqa: S607
    options = ("--quiet", "--disable-pip-version-check", "--root-user-action=ignore")
    offline = ("--no-index", "--no-deps", "--no-build-isolation")
    subprocess.run(
        [sys.executable, "-m", "pip", "install", *options, *offline, "--target", installed, source],
        check=True,
    )
    return {commit: {"PYTHONPATH": str(installed)}, CURRENT: {}}
