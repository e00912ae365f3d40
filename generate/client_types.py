"""Generates the TypeScript declarations of the JavaScript client from its JSDoc comments.

Needs npm, which downloads the TypeScript compiler into a temporary folder.
"""

import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from generate.programs import GeneratorError

_CLIENT = Path(__file__).parents[1] / "clients" / "javascript"
_DECLARATIONS = "mnc-client.d.mts"


def files() -> Mapping[Path, str]:
    """Return the text of the declarations. Raises GeneratorError."""
    with TemporaryDirectory() as folder:
        for name in ("package.json", "mnc-client.mjs"):
            shutil.copy(_CLIENT / name, folder)
        _npm(folder, "install", "--no-audit", "--no-fund")
        _npm(folder, "run", "types")
        return {_CLIENT / _DECLARATIONS: Path(folder, _DECLARATIONS).read_text()}


def _npm(folder: str, *arguments: str) -> None:
    npm = shutil.which("npm")
    if npm is None:
        raise GeneratorError("npm is not on PATH; run .ci/tools")
    command = [npm, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise GeneratorError(f"`npm {' '.join(arguments)}` failed:\n{done.stdout}{done.stderr}")
