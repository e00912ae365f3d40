"""The result of a check: its severity, what was found, and a remedy. Pure."""

from dataclasses import dataclass
from functools import partialmethod
from typing import Literal

from mnc.errors import MncError
from mnc.problems import Kind, kind_of

Area = Literal["settings", "MongoDB", "NATS"]

Level = Literal["ok", "unknown", "warning", "problem"]
"""A `problem` keeps `mnc serve` from working, a `warning` may become a problem, and `unknown` means
that the check could not be run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One line of the report. It contains no secrets."""

    area: Area
    check: str
    """What was checked, in a word or two. Scripts rely on these names, so they don't change."""
    level: Level
    found: str
    remedy: str = ""
    """What to do, with the setting's name or the command; may be empty."""
    code: str = ""
    """The code with which `mnc serve` reports this problem; empty for a mere recommendation."""


@dataclass(frozen=True)
class Check:
    """A named check, which builds its findings: `Check("NATS", "storage").ok("file")`."""

    area: Area
    name: str

    def at(self, level: Level, found: str, remedy: str = "", kind: Kind | None = None) -> Finding:
        """Return a finding of any level. A `kind` supplies the code, and the default remedy."""
        code, remedy = (kind.code, remedy or kind.remedy) if kind else ("", remedy)
        return Finding(
            area=self.area, check=self.name, level=level, found=found, remedy=remedy, code=code
        )

    def failed(self, error: MncError, kind: Kind | None = None) -> Finding:
        """Return an error as a problem."""
        return self.at("problem", error.message, error.remedy, kind or kind_of(error))

    ok = partialmethod(at, "ok")
    unknown = partialmethod(at, "unknown")
    warning = partialmethod(at, "warning")
    problem = partialmethod(at, "problem")
