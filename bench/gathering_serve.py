"""`mnc serve` that lets events gather by the clock, to show what that would gain and cost.

python -m bench.gathering_serve MILLISECONDS    (with the settings in the environment)
"""

from __future__ import annotations

import sys

import click
import trio

from mnc.capture import reader
from mnc.cli import run

GATHERING_SERVE = (sys.executable, "-m", "bench.gathering_serve")
"""The command; the milliseconds follow."""


@click.command()
@click.argument("milliseconds", type=float)
def main(milliseconds: float) -> None:
    """Run `mnc serve`, and wait for MILLISECONDS after each reply at the end of the oplog."""

    async def gather(*_: object, **__: object) -> None:
        await trio.sleep(milliseconds / 1000)

    reader._wait_until_stored = gather  # noqa: SLF001 - it isn't a setting
    run(["serve"])


if __name__ == "__main__":
    main()
