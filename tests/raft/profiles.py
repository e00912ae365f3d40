"""What random schedules may contain."""

from dataclasses import dataclass, replace


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """What a schedule may contain."""

    voters: int
    spares: int
    """Nodes that are not members in the beginning, with empty disks."""
    faults: tuple[str, ...]
    """Drawn evenly, so a fault that is listed twice comes twice as often."""
    fault_every_s: float
    reports_crashes: bool = False
    """Whether drivers report that another node's process has ended."""


_FAULTS = ("crash", "crash", "split", "split", "join", "pause", "transfer", "compact")

STEADY = Profile(voters=3, spares=0, faults=_FAULTS, fault_every_s=0.8)
"""Three nodes that always stay members."""

CHANGING = Profile(voters=3, spares=2, faults=(*_FAULTS, *["change"] * 8), fault_every_s=0.5)
"""Two to five nodes that come and go."""

REPORTED = replace(CHANGING, reports_crashes=True)
"""Like CHANGING, and each node is notified of a crash after a random delay."""

MISREPORTED = replace(REPORTED, faults=(*REPORTED.faults, *["misreport"] * 8))
"""Like REPORTED, with false reports about nodes that still run."""

MORTAL = replace(CHANGING, voters=4, faults=(*CHANGING.faults, *["die"] * 8))
"""Nodes that come and go. Some never return, but a majority of the voters always lives."""

COMPACTING = replace(
    CHANGING, faults=(*CHANGING.faults, *["compact"] * 16, *["transfer"] * 8), fault_every_s=0.1
)
"""Short logs and short terms, so that snapshots and leaders change in the middle of a transfer."""

PROFILES = {
    "steady": STEADY,
    "changing": CHANGING,
    "reported": REPORTED,
    "misreported": MISREPORTED,
    "mortal": MORTAL,
    "compacting": COMPACTING,
}
