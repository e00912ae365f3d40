"""Generates the JavaScript client's TypeScript declarations, and its bundle for CommonJS.

Needs npm, which downloads the TypeScript compiler and esbuild into a temporary folder.
"""

import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from generate.programs import GeneratorError

_CLIENT = Path(__file__).parents[1] / "clients" / "javascript"
_DECLARATIONS = "types"
_BUNDLE = "mnc-client.cjs"


def files() -> Mapping[Path, str]:
    """Return the text of the declarations and the bundle. Raises GeneratorError."""
    with TemporaryDirectory() as folder:
        ignored = shutil.ignore_patterns(_DECLARATIONS, "node_modules", "package-lock.json")
        shutil.copytree(_CLIENT, folder, ignore=ignored, dirs_exist_ok=True)
        _npm(folder, "install", "--no-audit", "--no-fund")
        _npm(folder, "run", "types")
        _npm(folder, "run", "bundle")
        written = [*sorted(Path(folder, _DECLARATIONS).rglob("*.d.?ts")), Path(folder, _BUNDLE)]
        return {_CLIENT / path.relative_to(folder): path.read_text() for path in written}


def _npm(folder: str, *arguments: str) -> None:
    npm = shutil.which("npm")
    if npm is None:
        raise GeneratorError("npm is not on PATH; run .ci/tools")
    command = [npm, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise GeneratorError(f"`npm {' '.join(arguments)}` failed:\n{done.stdout}{done.stderr}")
