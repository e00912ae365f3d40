"""The workflow that tests and releases on GitHub: valid, and with minimal privileges."""

import re
import tomllib

import yaml
from tests.deploy.checkout import ROOT, linter, output_of
from tests.support.missing import require_program
from tests.support.selection import is_in_part

_PATH = ROOT / ".github" / "workflows" / "mnc.yml"
_NIGHTLY = _PATH.with_name("nightly.yml")
_WORKFLOW = yaml.safe_load(_PATH.read_text())
_COMMANDS = _WORKFLOW["jobs"]["tests"]["strategy"]["matrix"]["command"]


def test_the_workflows_pass_actionlint():
    """GitHub would find a mistake only when the workflow runs, perhaps on the day of a release."""
    require_program("actionlint")
    output_of("actionlint", "-shellcheck", linter("shellcheck"), _PATH, _NIGHTLY)


def test_ci_tests_each_supported_python_version():
    """The oldest one tests each change, and the others of pyproject.toml run at night."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    supported = re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"]))
    oldest = _WORKFLOW["jobs"]["tests"]["steps"][1]["with"]["python-version"]
    others = yaml.safe_load(_NIGHTLY.read_text())["jobs"]["python"]["strategy"]["matrix"]["python"]
    assert [oldest, *others] == supported


def test_a_pull_request_runs_every_step_of_the_local_script():
    """The workflow repeats the steps of `.ci/run`, so that they can run side by side."""
    steps = re.findall(r"^step ([^>\n]*[^>\s])", (ROOT / ".ci" / "run").read_text(), re.MULTILINE)
    assert {*steps} - {".ci/tools"} <= {command.partition(" --part")[0] for command in _COMMANDS}


def test_each_slow_test_runs_in_exactly_one_job():
    parts = re.findall(r"--part (\S+)", " ".join(_COMMANDS))
    for number in range(100):
        assert sum(is_in_part(f"test_{number}", part) for part in parts) == 1


def test_each_suite_that_ci_only_samples_runs_in_full_every_night():
    """To save time, regular CI runs only a subset of the tests in some suites (`--sample`).

    Without the nightly run, some tests would never run against some server versions.
    """
    sampled = {it.replace(" --sample", "") for it in _COMMANDS if " --sample" in it}
    nightly = yaml.safe_load(_NIGHTLY.read_text())["jobs"]["tests"]["strategy"]["matrix"]["command"]
    assert set(nightly) >= sampled


def test_a_release_waits_for_the_nightly_tests_and_the_race_detector():
    """A condition on the job would skip these tests for a tag, without failing the release."""
    job = yaml.safe_load(_NIGHTLY.read_text())["jobs"]["tests"]
    parts = {f".ci/nightly_tests --part {number}/3" for number in (1, 2, 3)}
    assert {*parts, ".ci/go_races"} <= {*job["strategy"]["matrix"]["command"]}
    assert "if" not in job
    assert ROOT / _WORKFLOW["jobs"]["nightly"]["uses"] == _NIGHTLY
    assert "nightly" in _WORKFLOW["jobs"]["release"]["needs"]


def test_each_test_job_installs_all_tools_and_fetches_the_full_git_history():
    """Each job also sets MNC_REQUIRE_TOOLS, so a missing tool fails tests instead of skipping.

    The variable must be on the command line, because sudo drops the environment.
    """
    testing = re.compile(
        r"\.ci/(test_on|newest_drivers)|\.scripts/(test|soak|compatibility)|matrix\.command"
    )
    for name, job in (_WORKFLOW["jobs"] | yaml.safe_load(_NIGHTLY.read_text())["jobs"]).items():
        commands = [step.get("run", "") for step in job.get("steps", ())]
        for command in filter(testing.search, commands):
            assert " MNC_REQUIRE_TOOLS=1 " in command, name
            assert any(re.search(r"\.ci/tools( &&|$)", it) for it in commands), name
            assert job["steps"][0]["with"]["fetch-depth"] == 0, name


def test_only_release_jobs_have_write_permissions():
    """Neither a pull request nor a package that its tests install can modify the repository."""
    assert _WORKFLOW["permissions"] == {"contents": "read"}
    for name, job in _WORKFLOW["jobs"].items():
        is_retired = "refs/tags/v" in job.get("if", "")
        assert is_retired or "permissions" not in job, name


def test_the_workflow_requires_no_repository_secrets():
    """Anybody's fork can make a release with the token that GitHub gives to each run."""
    optional = "secrets.REGISTRY_PASSWORD || github.token"
    assert "secrets." not in _PATH.read_text().replace(optional, "")


def test_a_new_private_repository_can_release_without_any_setup():
    """Such a repository has no variables, no Pages and no attestations."""
    jobs = _WORKFLOW["jobs"]
    assert jobs["release"]["env"]["REGISTRY"] == "${{ vars.REGISTRY || 'ghcr.io' }}"
    assert not re.search(r"vars\.\w+ }}", _PATH.read_text()), "each variable needs a default"
    attesting = [it for it in jobs["release"]["steps"] if "actions/attest" in it.get("uses", "")]
    assert [it.get("continue-on-error") for it in attesting] == [True, True]
    assert "vars.PUBLISH_SITE == 'true'" in jobs["site"]["if"]
    assert "site" not in jobs["release"]["needs"]


def test_the_wheels_of_other_platforms_are_built_before_a_tag_and_are_part_of_the_release():
    jobs = _WORKFLOW["jobs"]
    assert "if" not in jobs["wheels"]
    assert "wheels" in jobs["release"]["needs"]
    steps = jobs["release"]["steps"]
    (download,) = [it for it in steps if "download-artifact" in it.get("uses", "")]
    (build,) = [it for it in steps if it.get("run") == ".scripts/release"]
    assert build["env"]["MNC_WHEELS"] == download["with"]["path"]
