"""`.scripts/compatibility` runs old tests on the current code, and rejects wrong exemptions."""

import os
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET

import pytest
from tests.deploy.checkout import ROOT, output_of
from tests.support.missing import skip_or_fail
from tests.support.released import LAST_RELEASE, released_version

pytestmark = pytest.mark.slow

_SABOTAGE = "a deliberate fault"
_EXIT = f"import sys\ndef main(): sys.exit({_SABOTAGE!r})\nif __name__ == '__main__': main()"
_BROKEN_FILES = {
    "src/mnc/__main__.py": _EXIT,
    "clients/python/mnc_client/names.py": (
        f"covers = from_key = to_id = to_key = to_name = to_token = lambda *_: {_SABOTAGE!r}"
    ),
    "clients/python/mnc_postgres/__init__.py": _EXIT + "\nmain()",
    "examples/python/copy_users.py": _EXIT,
    ".k8s/chart/templates/configmap.yaml": f'{{{{ fail "{_SABOTAGE}" }}}}',
    ".k8s/base/kustomization.yaml": f"resources: [{_SABOTAGE}]",
}

_WRONG_USAGE = "tests/unit/cli/test_entry_point.py::test_a_usage_error_exits_with_code_2[args0]"
_ONE_TEST_OF_EACH = (
    _WRONG_USAGE,  # calls the command line in the test's process; the next one forks
    "tests/integration/settings/test_bad_input.py::test_all_invalid_settings_are_reported_at_once",
    "tests/integration/clients/test_clients.py::test_the_python_client_converts_ids_to_subject_tokens_and_keys_and_back[ann]",
    "tests/integration/sink/test_sink.py::test_configuration_mistakes_make_the_sink_exit_with_an_explanation",
    "tests/integration/clients/test_examples.py::test_an_example_starts_from_a_checkout[copy_users.py]",
    "tests/deploy/test_chart.py::test_setting_values_reach_the_config_map_unchanged",
    "tests/deploy/test_manifests.py::test_the_production_overlay_spreads_instances_across_nodes",
)


@pytest.fixture
def checkout(tmp_path):
    """Copy this checkout, so that a test can break it."""
    released_version(LAST_RELEASE)  # skips the test in a shallow clone
    copy = tmp_path / "checkout"
    output_of("git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, copy)
    ignored = shutil.ignore_patterns(".git", ".venv*", ".*_cache", ".mnc", "node_modules")
    shutil.copytree(ROOT, copy, ignore=ignored, dirs_exist_ok=True)
    return copy


def _run(checkout, *options, installed=None):
    environ = {name: value for name, value in os.environ.items() if "PYTEST" not in name}
    return subprocess.run(
        [sys.executable, "-m", "tests.compatibility", *options],
        cwd=checkout,
        env=environ | {"PYTHONPATH": str((installed or checkout) / "src"), "COLUMNS": "200"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )


def _expect_failure(checkout, test, error="assert 1 == 2"):
    entry = f'[[{LAST_RELEASE}]]\ntest = "{test}"\nerror = "{error}"\nreason = "for this test"'
    (checkout / "tests" / "compatibility" / "expected_failures.toml").write_text(entry)


def test_a_fault_in_any_current_program_fails_the_old_tests(checkout, tmp_path):
    """The last release's tests fail if the current CLI, client, sink or manifests are broken.

    `.scripts/compatibility` runs those tests against the current code. If it used that release's
    own code by mistake, they would pass whatever we broke. So this test breaks a copy of the
    checkout, and expects each selected old test to fail with the injected error.
    """
    for name, text in _BROKEN_FILES.items():
        (checkout / name).write_text(text)
    report = tmp_path / "report.xml"
    options = ("-n0", "--showlocals", f"--junitxml={report}", "-o", "junit_logging=system-err")
    done = _run(checkout, *options, *_ONE_TEST_OF_EACH)
    cases = list(ET.parse(report).iter("testcase"))  # noqa: S314 - pytest wrote it
    assert len(cases) == len(_ONE_TEST_OF_EACH), done.stdout
    skipped = [it.get("message") for case in cases for it in case.iter("skipped")]
    failed = [case for case in cases if case.find("failure") is not None]
    noticed = [case for case in failed if _SABOTAGE in "".join(case.itertext())]
    assert len(noticed) == len(cases) - len(skipped), done.stdout
    assert done.returncode == 1
    if skipped:
        skip_or_fail(f"not every program was checked: {skipped}")


def test_the_script_exits_if_mnc_is_imported_from_another_checkout(checkout):
    """`.scripts/compatibility` must test the code of the git checkout that it belongs to.

    If the Python environment has another checkout's `mnc` installed, it would test the wrong code.
    """
    done = _run(checkout, "-n0", _WRONG_USAGE, installed=ROOT)
    assert done.returncode == 1
    assert "instead of this checkout" in done.stdout


def test_an_expected_failure_must_fail_with_the_listed_error(checkout):
    """A test listed in expected_failures.toml fails the run if it passes or has another error.

    `.scripts/compatibility` runs the last release's tests against the current code. The TOML file
    lists the tests that a deliberate change breaks. An entry that accepted any result would hide an
    accidental break.
    """
    _expect_failure(checkout, _WRONG_USAGE.partition("[")[0])
    done = _run(checkout, "-n0", _WRONG_USAGE)
    assert (done.returncode, "XPASS(strict)" in done.stdout) == (1, True), done.stdout
    (checkout / "src" / "mnc" / "__main__.py").write_text(_EXIT)
    done = _run(checkout, "-n0", _WRONG_USAGE)
    assert (done.returncode, " 1 xfailed " in done.stdout) == (0, True), done.stdout
    _expect_failure(checkout, _WRONG_USAGE, error="another error")
    done = _run(checkout, "-n0", _WRONG_USAGE)
    assert (done.returncode, " 1 failed " in done.stdout) == (1, True), done.stdout


@pytest.mark.nightly  # it collects all tests of the release
def test_an_expected_failure_that_matches_no_test_fails_the_run(checkout):
    """An entry of expected_failures.toml that names a nonexistent test is reported as an error.

    `.scripts/compatibility` runs the last release's tests against the current code. The TOML file
    lists the tests that a deliberate change breaks.
    """
    _expect_failure(checkout, "tests/gone.py::test_gone")
    done = _run(checkout, "-n1", "-k", "test_a_usage_error_exits_with_code_2 and args0")
    assert done.returncode == 1, done.stdout
    assert "ERROR tests/gone.py::test_gone" in done.stdout
    assert " 1 passed" in done.stdout


def test_a_reworded_phrase_that_the_released_test_lacks_fails_the_run(checkout):
    """An entry of reworded.toml is an error if its phrase isn't in the test file that it names.

    `.scripts/compatibility` runs the last release's tests against the current code. It first
    updates the message texts that those tests expect, with the replacements in reworded.toml. A
    misspelt entry would otherwise silently do nothing.
    """
    entry = f'[{LAST_RELEASE}."tests/conftest.py"]\n"{_SABOTAGE}" = "other words"'
    (checkout / "tests" / "compatibility" / "reworded.toml").write_text(entry)
    done = _run(checkout, "-n0", _WRONG_USAGE)
    assert (done.returncode, f"lists '{_SABOTAGE}'" in done.stdout) == (1, True), done.stdout
