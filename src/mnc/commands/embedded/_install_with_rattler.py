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

from rattler import VirtualPackage, install, solve


async def _install(folder: str, *packages: str) -> None:
    system = VirtualPackage.detect()  # the processor and the C library limit what runs here
    await install(await solve(["conda-forge"], packages, virtual_packages=system), folder)


if __name__ == "__main__":
    code = 0
    try:
        asyncio.run(_install(*sys.argv[1:]))
    except Exception as error:  # noqa: BLE001 - rattler's errors have no common base
        sys.stderr.write(f"{error}\n")
        code = 1
    os._exit(code)
