"""Check that programs that follow the last release's manual still work: `.scripts/compatibility`.

That release's tests of its tutorial, recipes, examples and permissions run against today's `mnc`,
clients and sink. Tests find those relative to their own files, so they run in a temporary folder:

    checkout/   the current files, including uncommitted changes, and _FROM_RELEASE
    release/    the release's `src/`, which its test helpers import, and its pytest configuration

Only the pytest processes can import the release's `mnc` package.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.consumers import CLIENT_VERSION
from tests.support.released import LAST_RELEASE

from mnc import __version__

_ROOT = Path(__file__).parents[2]

_FROM_RELEASE = ("README.md", "docs", "examples", "tests", "generate")
"""What the release's users have followed or copied, its tests, and a helper of those tests."""

_TESTS = (
    "tests/integration/up/test_tutorial.py",
    "tests/integration/up/test_service_recipes.py",
    "tests/integration/clients/test_recipes.py",
    "tests/integration/clients/test_failure_recipes.py",
    "tests/integration/clients/test_examples.py",
    "tests/integration/clients/test_web_service_examples.py",
    "tests/integration/nats/test_permissions.py",
)
"""Paths in the release. A test that calls `mnc.cli.run` would run the release's own code."""

_IMPORT_GUARD = """
if "tests.compatibility.plugin" not in __import__("sys").modules:
    raise ImportError("a program under test has imported the release's mnc, not the current one")
"""


def main():
    _require_current_mnc()
    with tempfile.TemporaryDirectory(prefix="mnc-") as name:
        folder = Path(name)
        checkout, release = folder / "checkout", folder / "release"
        _copy_checkout(checkout)
        _add_release(checkout, release)
        command = [
            *(sys.executable, "-m", "pytest", "-p", "tests.compatibility.plugin"),
            *("-c", release / "pyproject.toml", "--rootdir", checkout, "--confcutdir", checkout),
            *("-o", f"testpaths={' '.join(_TESTS)}"),
            *("-o", f"pythonpath={checkout} {checkout / 'clients' / 'python'}"),
            *("-o", f"cache_dir={_ROOT / '.pytest_cache' / LAST_RELEASE}"),  # for --last-failed
            *("--basetemp", folder / "pytest", "-n", "4", "--dist", "worksteal"),
            *sys.argv[1:],
        ]
        return subprocess.run(command, cwd=checkout, check=False).returncode


def _require_current_mnc():
    """Exit unless a new Python process imports `mnc` from this checkout, as `mnc serve` will."""
    command = [sys.executable, "-P", "-c", "import mnc; print(mnc.__path__[0])"]
    found = Path(subprocess.check_output(command, text=True).strip()).resolve()
    if found != (_ROOT / "src" / "mnc").resolve():
        sys.exit(f"mnc: the tests would run {found} instead of this checkout; check PYTHONPATH")


def _copy_checkout(checkout):
    excluded = [f":(exclude){path}" for path in _FROM_RELEASE]
    listed = _git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *excluded)
    for name in os.fsdecode(listed).split("\0"):
        if (_ROOT / name).is_file():
            (checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(_ROOT / name, checkout / name)


def _add_release(checkout, release):
    _extract(_FROM_RELEASE, checkout)
    _extract(["src", "clients/python", "pyproject.toml"], release)
    with (release / "src" / "mnc" / "__init__.py").open("a") as package:
        package.write(_IMPORT_GUARD)
    _use_current_versions(checkout, release)
    shutil.copytree(Path(__file__).parent, checkout / "tests/compatibility", dirs_exist_ok=True)
    if missing := [path for path in _TESTS if not (checkout / path).exists()]:
        sys.exit(f"mnc: the last release has no {missing[0]}; update _TESTS in {__file__}")


def _use_current_versions(checkout, release):
    """Make the release's tests expect the current versions, and its manual install them."""
    with (release / "src" / "mnc" / "__init__.py").open("a") as package:
        package.write(f"__version__ = {__version__!r}\n")
    client = re.compile(r"(mnc[-_]client-(?:go-)?|mnc(?:bson)?@v)\d+\.\d+\.\d+")
    for page in (checkout / "docs").glob("*.md"):
        page.write_text(client.sub(rf"\g<1>{CLIENT_VERSION}", page.read_text()))


def _extract(paths, folder):
    folder.mkdir(exist_ok=True)
    archive = _git("archive", LAST_RELEASE, *paths)
    subprocess.run(["tar", "--extract"], cwd=folder, input=archive, check=True)


def _git(*arguments):
    done = subprocess.run(["git", *arguments], cwd=_ROOT, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        command = " ".join(map(str, arguments))
        sys.exit(f"mnc: `git {command}` failed; in a shallow clone, run `git fetch --unshallow`")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main())
