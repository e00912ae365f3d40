"""Install the examples and the clients as a user does, with the packages that they need."""

import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.support.missing import require_program, skip_or_fail

_ROOT = Path(__file__).parents[2]
_TIMEOUT_S = 240
"""The first build in Go also compiles the standard library, with a minute of CPU."""

_UNREACHABLE = ("dial tcp", "EAI_AGAIN", "ECONNREFUSED", "ENOTFOUND", "ETIMEDOUT")
"""What Go and npm write without a network."""

_PYTHON_CLIENT = tomllib.loads((_ROOT / "clients" / "python" / "pyproject.toml").read_text())
CLIENT_VERSION = _PYTHON_CLIENT["project"]["version"]
CLIENT_PACKAGES = {
    "python": f"mnc_client-{CLIENT_VERSION}-py3-none-any.whl",
    "javascript": f"mnc-client-{CLIENT_VERSION}.tgz",
    "go": f"mnc-client-go-{CLIENT_VERSION}.tar.gz",
}
"""The files of a release."""


def install_example(language, folder, name="copy_users.py"):
    """Install an example in a copy of the repository, and return its command."""
    example = copy_clients(folder) / "examples" / language
    if language == "python":
        options = ["--quiet", "--no-deps", "--no-build-isolation", "--target", example]
        run_tool(
            sys.executable, "-m", "pip", "install", *options, ".", cwd=folder / "clients/python"
        )
        return [sys.executable, example / name]
    if language == "go":
        run_tool("go", "build", "-o", "copy_users", cwd=example)
        return [example / "copy_users"]
    run_tool("npm", "install", "--no-audit", cwd=example)
    return ["node", example / "copy_users.mjs"]


def copy_clients(folder):
    """Copy the clients and the examples, because installing writes beside them."""
    for name in ("clients", "examples"):
        ignored = shutil.ignore_patterns("node_modules", "package-lock.json")
        shutil.copytree(_ROOT / name, folder / name, ignore=ignored)
    return folder


def require_current_node():
    """Skip the test unless Node can run TypeScript files and write exact JSON numbers."""
    check = ["node", "--eval", "process.exit(process.features.typescript ? 0 : 1)"]
    if shutil.which("node") is None or subprocess.run(check, check=False).returncode:
        skip_or_fail("Node 22.18 or newer is not on PATH; .ci/tools installs it")


def run_tool(tool, *arguments, cwd):
    """Run a tool that needs packages. Without the tool or a registry, skip the test."""
    require_program(tool)
    result = subprocess.run(
        [tool, *arguments],
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=_TIMEOUT_S,
        check=False,
    )
    if result.returncode and any(error in result.stdout for error in _UNREACHABLE):
        skip_or_fail(f"{tool} reaches no registry")
    assert result.returncode == 0, result.stdout
