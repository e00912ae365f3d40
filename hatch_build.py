"""Add the manual and the NATS login to the wheel, and compile the optional extension module.

Without a compiler, the package works as well, but more slowly. MNC_BUILD_PURE=1 leaves the module
out of a wheel on purpose; HATCH_BUILD_NO_HOOKS=1 would leave out everything else too.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

_NATS_LOGIN = "clients/python/mnc_nats_login"
_SOURCE = "src/mnc/encode/_transcoder.c"
_MODULE = "mnc/encode/_transcoder.abi3.so"
_FLAGS = (
    "-std=c11",
    "-O3",
    "-g0",
    "-fPIC",
    "-Wall",
    "-Wextra",
    "-Wpedantic",
    "-Wconversion",
    "-Wshadow",
)


class CompilingHook(BuildHookInterface):
    """Adds the compiled module to wheels, and to the sources if they are installed as editable."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the module before the files of the wheel are collected."""
        root = Path(self.root)
        if version == "editable":
            self._compile(root / "src" / _MODULE)
            return
        # Not through the symbolic link in src/, which pip doesn't restore from a ZIP archive.
        build_data["force_include"][str(root / _NATS_LOGIN)] = "mnc/nats_login"
        # For the web UI's links to runbooks.
        for page in (*root.glob("docs/*.md"), *root.glob("docs/*.png")):
            build_data["force_include"][str(page)] = f"mnc/docs/{page.name}"
        if os.environ.get("MNC_BUILD_PURE") == "1":
            return
        self._scratch = tempfile.TemporaryDirectory()
        module = Path(self._scratch.name) / "module.so"
        if self._compile(module):
            platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
            build_data["tag"] = f"cp311-abi3-{platform}"
            build_data["pure_python"] = False
            build_data["force_include"][str(module)] = _MODULE

    def _compile(self, module: Path) -> bool:
        module.unlink(missing_ok=True)
        linker = shlex.split(sysconfig.get_config_var("LDSHARED") or "cc -shared")
        headers = f"-I{sysconfig.get_path('include')}"
        command = [*linker, *_FLAGS, headers, _SOURCE, "-o", str(module)]
        try:
            done = subprocess.run(
                command, cwd=self.root, capture_output=True, text=True, check=True
            )
        except (OSError, subprocess.CalledProcessError) as error:
            said = getattr(error, "stderr", None) or error
            self.app.display_warning(f"mnc is built without its compiled module: {said}")
            return False
        if done.stderr:
            self.app.display_warning(done.stderr)
        return True
