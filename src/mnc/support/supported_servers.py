"""The oldest servers that mnc works with, and what it says about older ones."""

from typing import Final, NamedTuple

from mnc.errors import Reason
from mnc.support.formatting import format_version


class Requirement(NamedTuple):
    """The oldest supported version of a server."""

    server: str
    oldest: tuple[int, ...]

    def is_met_by(self, version: tuple[int, ...]) -> bool:
        """Return whether a server with this version is supported."""
        return version >= self.oldest

    def refusal(self, version: tuple[int, ...] | None = None) -> Reason:
        """Return why an older server is rejected. `version` is None if it isn't known exactly."""
        oldest = format_version(self.oldest)
        problem = f"this {self.server} is older than {oldest}, and isn't supported"
        if version is not None:
            problem = f"{self.server} {format_version(version)} isn't supported"
        return Reason(problem, f"upgrade to {self.server} {oldest} or newer; see docs/servers.md")


MONGODB: Final = Requirement("MongoDB", (6, 0))
"""Earlier change streams have neither pre- and post-images nor `showExpandedEvents`."""

NATS_SERVER: Final = Requirement("nats-server", (2, 10))
"""Earlier streams have no metadata, and don't report the server's time."""
