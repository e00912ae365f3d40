"""Limits the time of a check, and says so if it runs out: silence would pass for a good result."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import trio

from mnc.commands.check.finding import Check, Finding
from mnc.errors import CheckpointError, NatsError, SourceError


@dataclass(slots=True)
class Omissions:
    """What the checks had no time to examine."""

    findings: list[Finding] = field(default_factory=list)
    """All have the level `unknown`, so they never affect the exit code."""

    @contextmanager
    def examining(
        self, check: Check, what: str | Callable[[], str], *, until: float
    ) -> Iterator[None]:
        """End the block at the time `until` or at a server's error, and note `what` it examined.

        `what` may be a function that describes the rest. A permanent error isn't noted, because the
        checks of privileges and permissions report it.
        """

        def described() -> str:
            return what if isinstance(what, str) else what()

        try:
            with trio.move_on_at(until) as scope:
                yield
        except (CheckpointError, NatsError, SourceError) as error:
            if error.is_transient:
                found = f"{described()} could not be examined: {error.message}"
                self.findings.append(check.unknown(found, "try again, or raise --timeout"))
        else:
            if scope.cancelled_caught:
                self.add(check, described())

    def add(self, check: Check, what: str) -> None:
        """Note that there was no time for something."""
        self.findings.append(
            check.unknown(f"there was no time to examine {what}", "raise --timeout")
        )
