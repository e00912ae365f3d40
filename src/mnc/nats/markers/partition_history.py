"""Record with which partitions a collection's events were published. Pure.

Comparing a worker with the present partitions isn't enough. After 8, 16 and again 8 partitions, the
worker's consumers look right, but none of them receives the events in the partitions 8 to 15. So
the marker has an entry for each former partitioning, with the events that were published with it:

    "partitionHistory": {"since": 1, "former": [
        {"filter": "cs.users.{partition}.>", "count": 8, "after": 1, "until": 70, "endedAt": …},
        {"filter": "cs.users.{partition}.>", "count": 16, "after": 70, "until": 95, "endedAt": …}]}

An entry's `filter` is spelled like a partitioned worker's, with `>` for the last wildcards, because
the clients compare the two. So it doesn't say whether another filter, such as `cs.shop.users.*.*`,
has matched those events. For that, the history has the exact filters, each with its last event:

    "subjects": {"cs.shop.users.*.*": 70, "cs.shop.users.*.*.*": 95}

Workers read the marker only now and then, and could meanwhile handle an event whose predecessor
they have missed. So after a change, events also carry `PARTITIONS_HEADER` or `SUBJECTS_HEADER`.

Releases before 0.5.0 write markers without the history, so their markers reset it. Those of 0.5.0
lack `subjects`.
"""

import re
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Self

from mnc.nats.config.subject_patterns import is_covered

PARTITION: Final = "{partition}"

PARTITIONS_HEADER: Final = "Mnc-Other-Partitions"
"""The sequence number of the last event that was published with other partitions than this one."""

SUBJECTS_HEADER: Final = "Mnc-Other-Subjects"
"""The sequence number of the last event that the collection's present filter doesn't match."""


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

    def in_first(self, events: str) -> str:
        """Narrow the exact filter for the events to the first partition, if there are any."""
        tokens, pattern = events.split("."), self.pattern.split(".")
        if PARTITION in pattern[: len(tokens)]:
            tokens[pattern.index(PARTITION)] = "0"
        return ".".join(tokens)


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
    subjects: Mapping[str, int] = MappingProxyType({})
    """The last event on each former filter; 0 if it had none, or if that is unknown."""

    def others_until(self, own: Partitioning) -> int:
        """Return the last event that is known to have another partitioning than `own`, or 0."""
        return max((it.until_seq for it in self.former if it.partitioning != own), default=0)

    def unmatched_until(self, filters: Sequence[str]) -> int:
        """Return the last event that is known to match none of these filters, or 0."""
        seqs = (seq for subject, seq in self.subjects.items() if not is_covered(subject, filters))
        return max(seqs, default=0)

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

    def leaving(self, subject: str, last_event_seq: int) -> Self:
        """Return the history after a change of subjects. `subject` was the filter until now."""
        had_events = last_event_seq > max(self.subjects.values(), default=0)
        until_seq = last_event_seq if had_events else self.subjects.get(subject, 0)
        return self._replace(subjects={**self.subjects, subject: until_seq})

    def header_lines(self, present: Partitioning, whole: str) -> str:
        """Return the headers for new events; each only if a worker can have missed events.

        `whole` is the filter of a worker without partitions. If it is new, all such workers are
        too, or they receive nothing.
        """
        had_partitions = any(period.partitioning.partitions > 1 for period in self.former)
        has_returned = any(is_covered(subject, [whole]) for subject in self.subjects)
        seqs = {}
        if had_partitions and present.partitions > 1:
            seqs[PARTITIONS_HEADER] = self.others_until(present)
        if has_returned and self.is_stored_with(present):
            seqs[SUBJECTS_HEADER] = self.unmatched_until([whole])
        return "".join(f"{name}: {seq}\r\n" for name, seq in seqs.items() if seq)

    def is_stored_with(self, present: Partitioning) -> bool:
        """Return whether markers have the history, which is if there are or were partitions."""
        return bool(self.former) or present.partitions > 1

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
        optional = {"former": former, "subjects": dict(self.subjects)}
        return {"since": self.since_seq} | {name: part for name, part in optional.items() if part}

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
            subjects = {subject: int(seq) for subject, seq in field.get("subjects", {}).items()}
            return cls(int(field["since"]), former, subjects)
        except (AttributeError, KeyError, TypeError, ValueError):
            return None
