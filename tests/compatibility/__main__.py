"""Run the black-box tests of a release against the current programs: `.scripts/compatibility`.

Tests find clients, examples and manifests relative to their own files. So they run in a temporary
copy of this checkout, in which the release's tests replace the current ones:

    checkout/   the current files, including uncommitted changes, and _FROM_RELEASE
    release/    the release's `src/`, which its test helpers import, and its pytest configuration

Neither folder has the release's clients, examples or manifests. Only the pytest processes can
import the release's `mnc` package, and there `plugin.py` sends command lines to the current `mnc`.

A release promises neither its internals (`internals.py`) nor its wording (`reworded.toml`).
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from tests.support.consumers import CLIENT_VERSION
from tests.support.released import LAST_RELEASE

from mnc import __version__

_ROOT = Path(__file__).parents[2]

_FROM_RELEASE = ("tests", "docs", "generate")
"""The tests, the manual whose permissions and recipes they follow, and their generators."""

_TEST_FOLDERS = "tests/integration tests/faults tests/deploy tests/unit/cli"
"""The tests in the other folders call modules directly, or check the source code."""

_SITE_TESTS = "tests/deploy/test_site.py"
"""These tests would build the release's own manual, which lacks the targets of newer links."""

_ADAPTATIONS = (
    # The READMEs show newer programs than the release's manual, whose programs must still run.
    ("tests/integration/clients/test_workers.py", r' +assert .*source in .*"README.md".*\n', ""),
    # This test patches modules that it gets as parameters, which `internals.py` wouldn't notice.
    ("tests/integration/commands/test_check_deadlines.py", r"setattr\(owner,", "setattr(servers,"),
    # After a handover, `resolved` waits for this timer, which is longer than the drill's patience.
    (
        "tests/support/timers.py",
        r'( +)"service.problem_notices._WARNING_LASTS_S": 2,\n',
        r'\g<0>\1"service.problem_notices._SETTLED_S": 10,\n',
    ),
    # This test runs a copy of the package, which must be the current one.
    ("tests/integration/commands/test_missing_encoder.py", r"\*mnc\.__path__", '"src/mnc"'),
)
"""Substitutions in a release's files, where an expected failure would hide other breaks."""

_IMPORT_GUARD = """
if "tests.compatibility.plugin" not in __import__("sys").modules:
    raise ImportError("a program under test has imported the release's mnc, not the current one")
"""


def main():
    parser = argparse.ArgumentParser(
        prog=".scripts/compatibility", epilog="Other options go to pytest.", allow_abbrev=False
    )
    parser.add_argument("--commit", default=LAST_RELEASE, help="default: %(default)s")
    parser.add_argument("--sample", action="store_true", help="run a few tests of each program")
    options, for_pytest = parser.parse_known_args()
    commit = _git("rev-parse", "--verify", f"{options.commit}^{{commit}}").decode().strip()
    _require_current_mnc()
    with tempfile.TemporaryDirectory(prefix="mnc-") as name:
        folder = Path(name)
        checkout, release = folder / "checkout", folder / "release"
        _copy_checkout(checkout)
        _add_release(commit, checkout, release)
        command = [
            *(sys.executable, "-m", "pytest", "-p", "tests.compatibility.plugin"),
            *("-c", release / "pyproject.toml", "--rootdir", checkout, "--confcutdir", checkout),
            *("-o", f"testpaths={_TEST_FOLDERS}", f"--ignore={_SITE_TESTS}"),
            *("-o", f"pythonpath={checkout} {checkout / 'clients' / 'python'}"),
            *("-o", f"cache_dir={_ROOT / '.pytest_cache' / commit}"),  # for --last-failed
            *("--basetemp", folder / "pytest", "-n", "4", "--dist", "worksteal"),
            f"--release={commit}",
            *(["--sample"] if options.sample else []),
            *for_pytest,
        ]
        return subprocess.run(command, cwd=checkout, check=False).returncode


def _require_current_mnc():
    """Exit unless a new Python process imports `mnc` from this checkout, as `mnc serve` will."""
    command = [sys.executable, "-P", "-c", "import mnc; print(mnc.__path__[0])"]
    found = Path(subprocess.check_output(command, text=True).strip()).resolve()
    if found != (_ROOT / "src" / "mnc").resolve():
        sys.exit(f"mnc: the tests would run {found} instead of this checkout; check PYTHONPATH")


def _copy_checkout(checkout):
    _git("clone", "--quiet", "--shared", "--no-checkout", ".", checkout)  # for upgrade tests
    excluded = [f":(exclude){path}" for path in _FROM_RELEASE]
    listed = _git("ls-files", "-z", "--cached", "--others", "--exclude-standard", *excluded)
    for name in os.fsdecode(listed).split("\0"):
        if (_ROOT / name).is_file():
            (checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(_ROOT / name, checkout / name)


def _add_release(commit, checkout, release):
    _extract(commit, _FROM_RELEASE, checkout)
    _extract(commit, ["src", "pyproject.toml"], release)
    with (release / "src" / "mnc" / "__init__.py").open("a") as package:
        package.write(_IMPORT_GUARD)
    _use_current_versions(checkout, release)
    for name, pattern, replacement in _ADAPTATIONS:
        if (path := checkout / name).exists():
            path.write_text(re.sub(pattern, replacement, path.read_text()))
    _use_current_wording(commit, checkout)
    shutil.copytree(Path(__file__).parent, checkout / "tests/compatibility", dirs_exist_ok=True)


def _use_current_wording(commit, checkout):
    """Make the release's tests expect the messages that have been reworded since."""
    by_commit = tomllib.loads(Path(__file__).with_name("reworded.toml").read_text())
    by_file = next((it for prefix, it in by_commit.items() if commit.startswith(prefix)), {})
    for name, phrases in by_file.items():
        source = (checkout / name).read_text()
        for old, new in phrases.items():
            if old not in source:
                sys.exit(f"mnc: reworded.toml lists {old!r}, which the release's {name} lacks")
            source = source.replace(old, new)
        (checkout / name).write_text(source)


def _use_current_versions(checkout, release):
    """Make the release's tests expect the current versions, and its manual install them."""
    with (release / "src" / "mnc" / "__init__.py").open("a") as package:
        package.write(f"__version__ = {__version__!r}\n")
    client = re.compile(r"(mnc[-_]client-(?:go-)?|mnc(?:bson)?@v)\d+\.\d+\.\d+")
    for page in (checkout / "docs").glob("*.md"):
        page.write_text(client.sub(rf"\g<1>{CLIENT_VERSION}", page.read_text()))


def _extract(commit, paths, folder):
    folder.mkdir(exist_ok=True)
    archive = _git("archive", commit, *paths)
    subprocess.run(["tar", "--extract"], cwd=folder, input=archive, check=True)


def _git(*arguments):
    done = subprocess.run(["git", *arguments], cwd=_ROOT, stdout=subprocess.PIPE, check=False)
    if done.returncode != 0:
        command = " ".join(map(str, arguments))
        sys.exit(f"mnc: `git {command}` failed; in a shallow clone, run `git fetch --unshallow`")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main())
