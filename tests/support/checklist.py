"""The retention that docs/production-checklist.md asks for, with which tests and benchmarks run.

It decides how events are published, so a stream without limits would exercise the wrong code.
"""

from typing import NamedTuple

_DAY_S = 24 * 3600


class Retention(NamedTuple):
    """A stream's limits; 0 means that there is none."""

    max_age_s: int
    max_bytes: int

    @property
    def settings(self):
        """The settings with which mnc creates such a stream."""
        return {
            "NATS_STREAM_MAX_AGE": f"{self.max_age_s}s",
            "NATS_STREAM_MAX_BYTES": str(self.max_bytes),
        }

    @property
    def stream_fields(self):
        """The fields for STREAM.CREATE."""
        return {"max_age": self.max_age_s * 10**9, "max_bytes": self.max_bytes or -1}


CHECKLIST = Retention(max_age_s=7 * _DAY_S, max_bytes=2**30)
"""A single nats-server gets chains. JetStream reserves the size limit, so it is modest."""

ATOMIC_BATCHES = CHECKLIST._replace(max_age_s=_DAY_S // 2)
"""With less than a day, even a single nats-server gets atomic batches."""

UNLIMITED = Retention(max_age_s=0, max_bytes=0)
