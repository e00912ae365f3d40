"""Install packages of conda-forge into a new folder.

Usage: `python -P _install_with_rattler.py FOLDER PACKAGE...`

This is a program of its own because py-rattler, after an error, may crash the Python that ends.
"""
# ruff: noqa: E402

import signal

signal.signal(signal.SIGINT, signal.SIG_DFL)  # first, or Ctrl-C shows where the imports were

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
    except Exception as error:  # noqa: BLE001 - they have no common base
        sys.stderr.write(f"{error}\n")
        code = 1
    os._exit(code)
