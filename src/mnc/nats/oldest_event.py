"""Find out when a stream's oldest event was stored."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from mnc.encode.subject import all_events, marker_subject
from mnc.nats.stream_api import StreamApi
from mnc.nats.stream_config import covers


async def oldest_event_at_s(api: StreamApi, info: Mapping[str, Any]) -> float | None:
    """Return the broker's Unix time of the oldest message that isn't a marker, or None.

    `info` is the stream's STREAM.INFO. Its `first_ts` isn't enough, because markers never expire:
    the marker of a quiet collection can be years older than any event. Raises SinkError.
    """
    config, state = info["config"], info["state"]
    if not state["messages"]:
        return None
    first_seq, markers = state["first_seq"], marker_subject(api.stream)
    marker = await api.find({"seq": first_seq, "next_by_subj": markers})
    if marker is None or marker.stream_seq != first_seq:
        return datetime.fromisoformat(state["first_ts"]).timestamp()
    # A subject_transform can move events anywhere, and then each marker has to be skipped.
    subjects = [">"] if config.get("subject_transform") else all_events(api.stream)
    times = []
    for subject in subjects:
        next_seq = first_seq
        while found := await api.find({"seq": next_seq, "next_by_subj": subject}):
            if not covers(markers, found.subject):
                times.append(found.stored_at_s)
                break
            next_seq = found.stream_seq + 1
    return min(times, default=None)


def broker_time_s(info: Mapping[str, Any]) -> float:
    """Return the broker's Unix time in a STREAM.INFO answer, which may differ from this clock's."""
    return datetime.fromisoformat(info["ts"]).timestamp()
