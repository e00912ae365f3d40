"""What a process brings to any Raft group that it joins."""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from mnc.cluster.leader_duties import (
    Timing,
)
from mnc.config import AssignmentPolicy


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """This process's identity and settings, which don't change if it joins another group."""

    name: str
    """The human-readable name, from RAFT_NODE_NAME."""
    incarnation: str
    """A unique id of this process, which changes with each restart."""
    size: int
    """How many members may vote."""
    wanted: Callable[[AbstractSet[str]], AbstractSet[str]]
    """Takes the currently assigned collections, and returns those that should be assigned."""
    assignment: AssignmentPolicy
    timing: Timing
