"""Install conda-forge packages into a new folder.

Usage: `python -P _install_with_rattler.py FOLDER PACKAGE...`

This runs as a separate process, because after an error py-rattler may crash the interpreter at
exit.
"""
# ruff: noqa: E402

import signal

signal.signal(signal.SIGINT, signal.SIG_DFL)  # before the imports, or Ctrl-C prints a traceback

import asyncio
import os
import sys
import urllib.request
from http.client import HTTPException

from rattler import VirtualPackage, install, solve

_CHANNEL_URL = "https://conda.anaconda.org/conda-forge/noarch/repodata.json.zst"
_ANSWER_TIMEOUT_S = 20


def _require_answer() -> None:
    """Raise TimeoutError if the channel or a proxy is silent, for which py-rattler waits for ever.

    py-rattler's own timeout covers a whole request, so it would also end a slow download. Other
    errors are left to py-rattler, which may trust other certificates or have the packages cached.
    """
    request = urllib.request.Request(_CHANNEL_URL, method="HEAD")
    try:
        urllib.request.urlopen(request, timeout=_ANSWER_TIMEOUT_S).close()  # noqa: S310 - https
    except (OSError, HTTPException) as error:
        if isinstance(getattr(error, "reason", error), TimeoutError):
            problem = f"conda-forge, or the proxy, hasn't answered within {_ANSWER_TIMEOUT_S} s"
            raise TimeoutError(problem) from error


async def _install(folder: str, *packages: str) -> None:
    system = VirtualPackage.detect()  # the processor and the C library limit what runs here
    await install(await solve(["conda-forge"], packages, virtual_packages=system), folder)


if __name__ == "__main__":
    code = 0
    try:
        _require_answer()
        asyncio.run(_install(*sys.argv[1:]))
    except Exception as error:  # noqa: BLE001 - rattler's errors have no common base
        sys.stderr.write(f"{error}\n")
        code = 1
    os._exit(code)
