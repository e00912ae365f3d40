"""`python -m generate` writes what is out of date, and reports a generator that fails."""

import os

import pytest
from click.testing import CliRunner
from generate import __main__ as command
from generate.programs import GeneratorError


@pytest.fixture(autouse=True)
def _generators(monkeypatch, tmp_path):
    def fail():
        raise GeneratorError("npm is not on PATH")

    generators = {"types": fail, "chart": lambda: {tmp_path / "templates" / "a.yaml": "new"}}
    monkeypatch.setattr(command, "GENERATORS", generators)
    monkeypatch.setenv("PATH", os.environ["PATH"])  # restored after the command has changed it


def test_a_failing_generator_does_not_stop_the_others(tmp_path):
    """`python -m generate` rebuilds the repository's generated files, with one generator per kind.

    If one generator fails because npm is missing, the Helm chart's files are still written, and the
    exit code is 1.
    """
    result = CliRunner().invoke(command.main)
    assert result.exit_code == 1
    assert "types: npm is not on PATH" in result.output
    assert (tmp_path / "templates" / "a.yaml").read_text() == "new"


def test_a_single_generator_can_be_run_by_name():
    """`python -m generate chart` regenerates only the files of the Helm chart.

    The first run writes the file, and the second run reports that it is up to date.
    """
    assert CliRunner().invoke(command.main, ["chart"]).output == "chart: wrote a.yaml\n"
    assert CliRunner().invoke(command.main, ["chart"]).output == "chart: up to date\n"
