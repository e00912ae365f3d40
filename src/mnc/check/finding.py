"""The result of a check: its severity, what was found, and a remedy. Pure."""

from dataclasses import dataclass
from functools import partialmethod
from typing import Literal

Area = Literal["settings", "MongoDB", "NATS"]

Level = Literal["ok", "unknown", "warning", "problem"]
"""A problem keeps `mnc serve` from working, a warning may become a problem, and what is unknown
could not be checked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One line of the report. It contains no secrets."""

    area: Area
    check: str
    """What was checked, in a word or two; the same in every run."""
    level: Level
    found: str
    remedy: str = ""
    """What to do, with the setting's name or the command; may be empty."""


@dataclass(frozen=True)
class Check:
    """Something that is checked. Its methods return what was found, and perhaps a remedy."""

    area: Area
    name: str

    def at(self, level: Level, found: str, remedy: str = "") -> Finding:
        """Return a finding of any level."""
        return Finding(area=self.area, check=self.name, level=level, found=found, remedy=remedy)

    ok = partialmethod(at, "ok")
    unknown = partialmethod(at, "unknown")
    warning = partialmethod(at, "warning")
    problem = partialmethod(at, "problem")
