"""Find out which events of a collection a stream's limits may have removed.

Limits on age, size and count remove the oldest messages first. So a comparison is sound for every
document whose last known message is still in the stream: no later message about it can be gone. For
any other document, consumers that kept up may know more than the stream does.
"""

import math
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from mnc.model import StreamSeq
from mnc.nats import links
from mnc.nats.oldest_event import broker_time_s
from mnc.nats.stream_api import StreamApi
from mnc.nats.tail import StreamFollower


def expiring_limits(config: Mapping[str, Any], *, has_id: bool) -> Sequence[str]:
    """Return the limits of a stream that can remove the last event of a document.

    `has_id` says whether each document has subjects of its own.
    """
    limits = ["max_age"]
    if config.get("discard") == "old":  # otherwise the stream rejects new messages
        limits += ["max_bytes", "max_msgs"]
    if not has_id and not config.get("discard_new_per_subject"):
        limits.append("max_msgs_per_subject")
    return [limit for limit in limits if config.get(limit, 0) > 0]


def horizon(info: Mapping[str, Any], *, has_id: bool, first_seq: int, link: int | None) -> float:
    """Return the sequence number before which a collection's events may have expired, or 0.

    `info` is the stream's STREAM.INFO. `first_seq` is the number of the collection's oldest event,
    or of the stream's next message if there is none, and `link` is that event's link to its
    predecessor (`mnc.nats.links`). The result is infinite if events may be missing anywhere.
    """
    limits = expiring_limits(info["config"], has_id=has_id)
    if "max_msgs_per_subject" in limits:
        return math.inf
    if not limits or link == 0:
        return 0
    if link is None and limits == ["max_age"] and _age_s(info) < info["config"]["max_age"] / 1e9:
        return 0
    return first_seq


def _age_s(info: Mapping[str, Any]) -> float:
    """Return how old a stream is. After a restore, its messages may be older than its creation."""
    times = [info["created"], *([info["state"]["first_ts"]] if info["state"]["messages"] else [])]
    return broker_time_s(info) - min(datetime.fromisoformat(time).timestamp() for time in times)


async def find_horizon(
    api: StreamApi, filters: Sequence[str], *, has_id: bool, last_link: int | None, is_mixed: bool
) -> float:
    """Return the present `horizon` of the events that `filters` select. Raises SinkError.

    `last_link` is that in the collection's marker. If the subjects have changed, the filters may
    select events of other collections, too: `is_mixed`.
    """
    info = await api.ask("STREAM.INFO")
    if not expiring_limits(info["config"], has_id=has_id):
        return 0
    follower = StreamFollower(
        api.session,
        stream=api.stream,
        subject_filters=filters,
        start=StreamSeq(1),
        headers_only=True,
        until_now=True,
    )
    first_seq, link = info["state"]["last_seq"] + 1, last_link
    while not follower.is_at_end:
        if messages := await follower.next_batch():
            first_seq = messages[0].stream_seq
            number, _, _ = messages[0].headers.get(links.HEADER, "").partition(" ")
            link = int(number) if number.removeprefix("-").isdecimal() else None
            break
    return horizon(info, has_id=has_id, first_seq=first_seq, link=None if is_mixed else link)
