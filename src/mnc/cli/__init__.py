"""The command line. `entry_point.py` lists the commands; most have a module of their name."""

from mnc.cli.entry_point import main, run

__all__ = ["main", "run"]
