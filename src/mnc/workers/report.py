"""Read what a worker's replicas report about their calls. Pure.

docs/worker-design.md has the format of the note. A note outlives its writer, and a successor with
an older client doesn't replace it. So its failures only apply while no other replica can know
better: nothing has been delivered since, or the note is recent and the pin hasn't moved.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Self

from mnc.formatting import format_names
from mnc.nats.config.stream_info import unix_time_s
from mnc.nats.read.durable_consumers import ListedConsumer

NOTE: Final = "mnc.report"

_RECENT_S: Final = 90.0
"""A replica renews its note every 30 seconds."""

_WORD: Final = re.compile(r"(?<!\S)(\w{1,20})=([\w.:+-]{1,40})(?!\S)", re.ASCII)
_NETWORK_ERROR: Final = re.compile(
    r"(?i:connect)|^E(CONN|HOST|NET|NOTFOUND|AI_|PIPE|TIMEDOUT)|net\.OpError|gaierror|URLError"
)


class Report(NamedTuple):
    """What still applies of the notes of one partition, or of a whole worker."""

    failing: Mapping[int, str] = {}
    """The type of each failing change's error, by the change's sequence number."""
    unlisted: int = 0
    """How many more changes fail than the notes have room for."""
    all_calls_fail: bool = False
    blamed: Sequence[int] = ()
    """The failing changes between whose failures other calls have succeeded."""
    slow_call: tuple[int, int] | None = None
    """The first sequence number and the size of a call that has outlasted its time."""
    limit_s: int = 0
    """How long a change may wait for its batch and its call; 0 if that is short or unknown."""
    given_up: int = 0

    @classmethod
    def of(cls, consumer: ListedConsumer, now_s: float) -> Self:
        """Read a consumer's note, and ignore whatever is malformed or outdated."""
        words = dict(_WORD.findall(consumer.metadata.get(NOTE, "")))
        numbers = {name: int(it) for name, it in words.items() if it.isdecimal()}
        lasting = cls(limit_s=numbers.get("limit", 0), given_up=numbers.get("given_up", 0))
        try:
            at_s = unix_time_s(words.get("at", ""))
        except ValueError:
            at_s = -math.inf
        has_pin = consumer.window == 1 or words.get("pin") == consumer.pin
        is_live = has_pin and now_s < at_s + _RECENT_S
        is_copied = at_s < unix_time_s(consumer.created)
        if is_copied or not (is_live or numbers.get("deliveries") == consumer.deliveries):
            return lasting
        seqs = {int(name): it for name, it in words.items() if name.isdecimal()}
        failing = {seq: it for seq, it in seqs.items() if consumer.may_hold(seq)}
        slow_call = numbers.get("slow", 0), numbers.get("batch", 1)
        return lasting._replace(
            failing=failing,
            unlisted=numbers.get("more", 0) if failing else 0,
            all_calls_fail=bool(failing) and "all_fail" in words,
            blamed=[] if "all_fail" in words else [*failing.keys() - {numbers.get("unsure")}],
            slow_call=slow_call if is_live and consumer.may_hold(slow_call[0]) else None,
        )

    @classmethod
    def combined(cls, partitions: Iterable[Self]) -> Self:
        """Return the report of a whole worker, with the oldest failing change first."""
        reports = [*partitions]
        return cls(
            failing=dict(sorted(each for it in reports for each in it.failing.items())),
            unlisted=sum(it.unlisted for it in reports),
            all_calls_fail=any(it.all_calls_fail for it in reports),
            blamed=sorted(seq for it in reports for seq in it.blamed),
            slow_call=min((it.slow_call for it in reports if it.slow_call), default=None),
            limit_s=max(it.limit_s for it in reports),
            given_up=sum(it.given_up for it in reports),
        )

    @property
    def failing_count(self) -> int:
        """The number of failing changes, including the unlisted ones."""
        return len(self.failing) + self.unlisted

    @property
    def suggests_outage(self) -> bool:
        """Whether the failing changes may be good ones.

        A serial worker tries no second change, so only the error's type can reveal its outage.
        """
        has_network_error = any(map(_NETWORK_ERROR.search, self.failing.values()))
        unsure = len(self.failing) - len(self.blamed)  # each replica may have only one
        return self.all_calls_fail or has_network_error or unsure > 1

    @property
    def trouble(self) -> str:
        """What holds the worker up, in words; empty if no replica says."""
        if self.failing:
            count, types = self.failing_count, format_names(sorted({*self.failing.values()}))
            what = "1 change fails" if count == 1 else f"{count:,} changes fail"
            if self.suggests_outage:
                hint = "so the destination may be down"
            elif self.blamed:
                hint = "while others succeed"
            else:
                hint = "but no other call shows whether the destination works"
            return f"{'all calls fail' if self.all_calls_fail else what} with {types}, {hint}"
        if self.slow_call:
            seq, size = self.slow_call
            changes = f"sequence {seq}" if size == 1 else f"a batch of {size:,} changes"
            return f"the call for {changes} hasn't returned"
        return ""
