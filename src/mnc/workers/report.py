"""Read what a worker's replicas report about their calls. Pure.

docs/dev/worker-design.md has the format of the note. A note outlives its writer, and a successor
replaces it only after a while. So its failures only justify a skip while no other replica can know
better: nothing has been delivered since, or the note is recent and the pin hasn't moved. They are
still counted during a handover.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Self

from mnc.nats.config.stream_info import unix_time_s
from mnc.nats.read.durable_consumers import ListedConsumer
from mnc.workers.skip_note import skipped_seqs

NOTE: Final = "mnc.report"

_RECENT_S: Final = 90.0
"""A replica renews its note every 30 seconds."""

_WORD: Final = re.compile(r"(?<!\S)(\w{1,20})=([\w.:+-]{1,40})(?!\S)", re.ASCII)
_NETWORK_ERROR: Final = re.compile(
    r"(?i:connect)|^E(CONN|HOST|NET|NOTFOUND|AI_|PIPE|TIMEDOUT)|net\.OpError|gaierror|URLError"
    r"|^UND_ERR_SOCKET$|(^|_)CERT(_|$)"
)


class Report(NamedTuple):
    """What still applies of the notes of one partition, or of a whole worker."""

    failing: Mapping[int, str] = {}
    """The type of each failing change's error, by the change's sequence number."""
    unlisted: int = 0
    """How many more changes fail than the notes have room for."""
    all_calls_fail: bool = False
    others_succeed: bool = False
    overtaken: Sequence[int] = ()
    """The failing changes between whose failures other calls have succeeded."""
    unsure: Sequence[int] = ()
    """The failing changes since whose first failure no call has succeeded. A change in neither list
    awaits its first retry since a success or a handover."""
    give_up_error: str = ""
    """The type of the error with which `on_give_up` has ended a replica."""
    barrier: str = ""
    """The operation of an event that waits for all earlier changes, and holds up all later ones."""
    slow_call: tuple[int, int] | None = None
    """The first sequence number and the size of a call that has outlasted its time."""
    is_rate_limited: bool = False
    """Whether a running replica pauses its calls, because the handler raises `RateLimitError`."""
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
        is_recent = now_s < at_s + _RECENT_S
        is_live = has_pin and is_recent
        is_latest = is_live or numbers.get("deliveries") == consumer.deliveries
        is_copied = at_s < unix_time_s(consumer.created)
        if is_copied or not (is_recent or is_latest):
            return lasting
        listed = {name.removeprefix("w"): it for name, it in words.items()}
        seqs = {int(name): it for name, it in listed.items() if name.isdecimal()}
        held = {*filter(consumer.may_hold, seqs)} - skipped_seqs(consumer)
        failing = {seq: seqs[seq] for seq in sorted(held)}
        retried = [seq for seq in failing if is_latest and str(seq) in words]
        unsure = [seq for seq in retried if "all_fail" in words or seq == numbers.get("unsure")]
        overtaken = [seq for seq in retried if seq not in unsure]
        slow_call = numbers.get("slow", 0), numbers.get("batch", 1)
        return lasting._replace(
            failing=failing,
            unlisted=numbers.get("more", 0) if failing else 0,
            all_calls_fail=bool(failing) and "all_fail" in words,
            others_succeed=numbers.get("idle") == 0,
            overtaken=overtaken,
            unsure=unsure,
            give_up_error=words.get("on_give_up", "") if failing else "",
            barrier=words.get("barrier", ""),
            slow_call=slow_call if is_live and consumer.may_hold(slow_call[0]) else None,
            is_rate_limited=is_live and "rate_limited" in words and consumer.backlog > 0,
        )

    @classmethod
    def combined(cls, partitions: Iterable[Self]) -> Self:
        """Return the report of a whole worker, with the oldest failing change first."""
        reports = [*partitions]
        return cls(
            failing=dict(sorted(each for it in reports for each in it.failing.items())),
            unlisted=sum(it.unlisted for it in reports),
            all_calls_fail=any(it.all_calls_fail for it in reports),
            others_succeed=any(it.others_succeed for it in reports),
            overtaken=sorted(seq for it in reports for seq in it.overtaken),
            unsure=sorted(seq for it in reports for seq in it.unsure),
            give_up_error=max(it.give_up_error for it in reports),
            barrier=max(it.barrier for it in reports),
            slow_call=min((it.slow_call for it in reports if it.slow_call), default=None),
            is_rate_limited=any(it.is_rate_limited for it in reports),
            limit_s=max(it.limit_s for it in reports),
            given_up=sum(it.given_up for it in reports),
        )

    @property
    def names_trouble(self) -> bool:
        """Whether a replica says what holds the worker up."""
        return bool(self.failing or self.slow_call or self.is_rate_limited)

    @property
    def failing_count(self) -> int:
        """The number of failing changes, including the unlisted ones."""
        return len(self.failing) + self.unlisted

    @property
    def suggests_outage(self) -> bool:
        """Whether several changes fail and nothing succeeds, or a connection fails.

        A serial worker tries no second change, so only the error's type can reveal its outage.
        """
        has_network_error = any(map(_NETWORK_ERROR.search, self.failing.values()))
        return self.all_calls_fail or has_network_error or len(self.unsure) > 1
