"""Imports follow the layers, and the declared dependencies match the imported packages."""

import ast
import os
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

_ROOT = Path(__file__).parents[2]
_EXTRAS = {"nkeys", "opentelemetry", "urllib3", "rattler"}


def test_import_contracts_hold():
    """The code obeys the import-linter contracts in pyproject.toml, such as the layer order."""
    # A subprocess is needed because import-linter disables all existing loggers.
    program = "from importlinter.cli import lint_imports_command as run; run()"
    linted = subprocess.run(
        [sys.executable, "-c", program, "--no-cache", "--no-logo"],
        cwd=_ROOT,
        env={**os.environ, "PYTHONPATH": "clients/python"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert linted.returncode == 0, linted.stdout + linted.stderr


def test_declared_dependencies_match_the_imported_packages():
    """pyproject.toml declares every third-party package that mnc imports, and no others.

    The packages of optional extras are exempt.
    """
    project = tomllib.loads((_ROOT / "pyproject.toml").read_text())["project"]
    declared = {canonicalize_name(Requirement(line).name) for line in project["dependencies"]}
    distributions = packages_distributions()
    imported = {
        canonicalize_name(distributions.get(name, [name])[0])
        for folder in ("src", "src/mnc/nats_login")  # rglob follows no symbolic link
        for path in (_ROOT / folder).rglob("*.py")
        for name in _imports(path) - {"mnc", *_EXTRAS} - sys.stdlib_module_names
    }
    assert imported == declared


def _imports(path):
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Import(names=aliases):
                names.update(alias.name.partition(".")[0] for alias in aliases)
            case ast.ImportFrom(module=str(module), level=0):
                names.add(module.partition(".")[0])
    return names
