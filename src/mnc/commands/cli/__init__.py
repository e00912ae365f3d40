"""The command line. `entry_point.py` lists the commands; most are in a module of the same name."""

from mnc.commands.cli.entry_point import main, run

__all__ = ["main", "run"]
