"""`.scripts/compatibility` runs old tests on the current code, and rejects wrong exemptions."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from tests.deploy.checkout import ROOT, output_of
from tests.support.released import LAST_RELEASE, released_checkout

_SABOTAGE = "a deliberate fault"
_TEST_OF_MNC = (
    "tests/integration/nats/test_permissions.py"
    "::test_the_documented_permissions_for_serve_suffice_to_publish_events"
)


def test_each_expected_failure_names_a_test_of_the_release_and_a_step_of_the_upgrade():
    """A break is only allowed if users can read what to do about it."""
    expected = tomllib.loads(Path(__file__).with_name("expected_failures.toml").read_text())
    steps = (ROOT / "CHANGELOG.md").read_text()
    for test, entry in expected.items():
        path, name = test.partition("[")[0].split("::")
        assert f"def {name}(" in (released_checkout(LAST_RELEASE) / path).read_text()
        assert entry["step"] in steps, test


@pytest.fixture
def checkout(tmp_path):
    """Copy this checkout, so that a test can break it."""
    released_checkout(LAST_RELEASE)  # skips the test in a shallow clone
    copy = tmp_path / "checkout"
    output_of("git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, copy)
    # Other tests run `mnc verify` meanwhile, whose folder comes and goes.
    ignored = shutil.ignore_patterns(
        ".git", ".venv*", ".*_cache", ".mnc", "node_modules", "mnc-verify"
    )
    shutil.copytree(ROOT, copy, ignore=ignored, dirs_exist_ok=True)
    return copy


def _run(checkout, *, installed=None):
    environ = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    return subprocess.run(
        [sys.executable, "-m", "tests.compatibility", "-n0", _TEST_OF_MNC],
        cwd=checkout,
        env=environ | {"PYTHONPATH": str((installed or checkout) / "src"), "COLUMNS": "200"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listed_error", "code", "outcome"),
    [(_SABOTAGE, 0, " 1 xfailed "), ("another error", 1, " 1 failed ")],
)
def test_a_fault_in_the_current_connector_fails_an_old_test_unless_it_is_listed(
    checkout, listed_error, code, outcome
):
    """If the old tests ran the release's own code by mistake, they would pass whatever we broke."""
    (checkout / "src" / "mnc" / "__main__.py").write_text(
        f"import sys\ndef main(): sys.exit({_SABOTAGE!r})"
    )
    (checkout / "tests" / "compatibility" / "expected_failures.toml").write_text(
        f'["{_TEST_OF_MNC}"]\nerror = "{listed_error}"\nstep = "for this test"'
    )
    done = _run(checkout)
    assert (done.returncode, outcome in done.stdout) == (code, True), done.stdout


@pytest.mark.slow
def test_the_script_exits_if_mnc_is_imported_from_another_checkout(checkout):
    """The script must test the code of the checkout that it belongs to."""
    done = _run(checkout, installed=ROOT)
    assert done.returncode == 1
    assert "instead of this checkout" in done.stdout
