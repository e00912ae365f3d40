"""The last release, to run beside the current code."""

import atexit
import shutil
import subprocess
import tempfile
from functools import cache
from pathlib import Path

from tests.support.missing import require_program, skip_or_fail

LAST_RELEASE = "ad45a6e0"
"""The commit that runs beside this one, and to which users can roll back."""


def released_version(commit):
    """Return the environment for a commit's connector and sink; skip without that history."""
    folder = released_checkout(commit)
    return {"PYTHONPATH": f"{folder / 'src'}:{folder / 'clients' / 'python'}"}


@cache
def released_checkout(commit):
    """Return a folder with a commit's files; skip without that history."""
    archive = subprocess.run(
        [require_program("git"), "archive", commit],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        check=False,
    )
    if archive.returncode != 0:
        skip_or_fail(f"commit {commit} isn't here; in a shallow clone, run `git fetch --unshallow`")
    folder = Path(tempfile.mkdtemp(prefix="mnc-released-"))
    atexit.register(shutil.rmtree, folder)
    subprocess.run(["tar", "--extract"], cwd=folder, input=archive.stdout, check=True)
    return folder
