"""Record with which partitions a collection's events were published. Pure.

Comparing a worker with the present partitions isn't enough. After 8, 16 and again 8 partitions, the
worker's consumers look right, but none of them receives the events in the partitions 8 to 15. So
the marker has an entry for each former partitioning, with the events that were published with it:

    "partitionHistory": {"since": 1, "former": [
        {"filter": "cs.users.{partition}.>", "count": 8, "after": 1, "until": 70, "endedAt": …},
        {"filter": "cs.users.{partition}.>", "count": 16, "after": 70, "until": 95, "endedAt": …}]}

Workers read the marker only now and then, and could meanwhile handle an event whose predecessor
they have missed. So after a change, each event also carries the header `HEADER`.

Releases before 0.5.0 write markers without the history, so their markers reset it.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple, Self

PARTITION: Final = "{partition}"

HEADER: Final = "Mnc-Other-Partitions"
"""The sequence number of the last event that was published with other partitions than this one."""


class Partitioning(NamedTuple):
    """How a collection's events are divided. The clients derive the same values."""

    pattern: str
    """A filter with `{partition}`, or without partitions, filters separated by spaces."""
    partitions: int = 1
    field: str = ""
    """The PATH of `{partition:N:PATH}`; empty if the partitions are those of documents."""

    @classmethod
    def of_events(cls, events: str, settings: Mapping[str, Any] | None) -> Self:
        """Take the filter for a collection's events, and the `settings` of its marker."""
        settings, tokens = settings or {}, events.split(".")
        match settings.get("partitions") or settings.get("keyPartitions"):
            case {"token": int(at), "count": int(count), **others} if count > 1:
                tokens[at] = PARTITION
                pattern = re.sub(r"(\.\*)+$", ".>", ".".join(tokens))
                return cls(pattern, count, str(others.get("field", "")))
        return cls(events)

    @property
    def wildcards(self) -> Sequence[str]:
        """Filters for the events of all partitions."""
        return self.pattern.replace(PARTITION, "*").split()


UNKNOWN: Final = Partitioning("", 0)
"""Differs from every real partitioning."""


class Period(NamedTuple):
    """The last time that a former partitioning was in use."""

    partitioning: Partitioning
    after_seq: int
    """The events after this sequence number, and up to `until_seq`, all have the partitioning."""
    until_seq: int
    """No later event has the partitioning; 0 if no event has it."""
    ended_at_s: float
    """The Unix time at which it was replaced."""


class PartitionHistory(NamedTuple):
    """A collection's former partitionings. One of them may also be the present one."""

    since_seq: int
    """The events up to this sequence number predate the history, and may have any partitioning."""
    former: Sequence[Period] = ()

    def others_until(self, own: Partitioning) -> int:
        """Return the last event that is known to have another partitioning than `own`, or 0."""
        return max((it.until_seq for it in self.former if it.partitioning != own), default=0)

    def period_of(self, partitioning: Partitioning) -> Period | None:
        """Return the entry of a former partitioning."""
        return next((it for it in self.former if it.partitioning == partitioning), None)

    @property
    def last_keyed(self) -> Period | None:
        """The entry with the last event that was partitioned by a field."""
        keyed = (it for it in self.former if it.partitioning.field and it.until_seq)
        return max(keyed, key=lambda it: it.until_seq, default=None)

    def ending(self, ended: Partitioning, last_event_seq: int, now_s: float) -> Self:
        """Return the history after a change of partitions. `ended` was in use until now."""
        others = [it for it in self.former if it.partitioning != ended]
        earlier = self.period_of(ended) or Period(ended, 0, 0, now_s)
        seqs = earlier.after_seq, earlier.until_seq
        if last_event_seq > max((it.until_seq for it in self.former), default=0):
            seqs = max(self.since_seq, self.others_until(ended)), last_event_seq
        return self._replace(former=(*others, Period(ended, *seqs, now_s)))

    def header_line(self, present: Partitioning) -> str:
        """Return `HEADER` for new events, unless no worker with partitions can have missed any."""
        until_seq = self.others_until(present)
        had_partitions = any(it.partitioning.partitions > 1 for it in self.former)
        is_needed = until_seq and had_partitions and present.partitions > 1
        return f"{HEADER}: {until_seq}\r\n" if is_needed else ""

    def write(self) -> Mapping[str, object]:
        """Return the marker's field."""
        former = [
            {
                "filter": it.partitioning.pattern,
                "count": it.partitioning.partitions,
                **({"field": it.partitioning.field} if it.partitioning.field else {}),
                "after": it.after_seq,
                "until": it.until_seq,
                "endedAt": it.ended_at_s,
            }
            for it in self.former
        ]
        return {"since": self.since_seq, **({"former": former} if former else {})}

    @classmethod
    def read(cls, field: Any) -> Self | None:
        """Read the marker's field. Returns None if it is absent or damaged."""
        try:
            former = tuple(
                Period(
                    Partitioning(str(it["filter"]), int(it["count"]), str(it.get("field", ""))),
                    int(it["after"]),
                    int(it["until"]),
                    float(it["endedAt"]),
                )
                for it in field.get("former", ())
            )
            return cls(int(field["since"]), former)
        except (AttributeError, KeyError, TypeError, ValueError):
            return None
