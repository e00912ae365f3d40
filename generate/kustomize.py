"""Build manifests with kustomize, or with the kubectl that contains it."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from generate.programs import GeneratorError

_COMMANDS = (["kustomize", "build"], ["kubectl", "kustomize"])


class NoKustomizeError(GeneratorError):
    """Neither kustomize nor kubectl is installed."""


def kustomize(folder: Path) -> str:
    """Return the manifests of a folder. Raises GeneratorError, even for a warning of kustomize."""
    command = next((command for command in _COMMANDS if shutil.which(command[0])), None)
    if command is None:
        raise NoKustomizeError("neither kustomize nor kubectl is on PATH; run .ci/tools")
    built = subprocess.run([*command, folder], capture_output=True, text=True, check=False)  # noqa: S603
    if built.returncode or built.stderr:
        raise GeneratorError(f"kustomize reported: {built.stderr}")
    return built.stdout
