"""Find out when a stream's oldest event was stored."""

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from mnc.encode.subject import all_events, marker_subject
from mnc.errors import SinkRefusedError
from mnc.nats.lookup import MessageLookup
from mnc.nats.stream_config import covers


async def oldest_event_at_s(lookup: MessageLookup, info: Mapping[str, Any]) -> float | None:
    """Return the broker's Unix time of the oldest message that isn't a marker, or None.

    `info` is the stream's STREAM.INFO. Its `first_ts` isn't enough, because markers never expire:
    the marker of a quiet collection can be years older than any event. `first_ts` is only the
    fallback if `lookup` isn't permitted to search for events. Raises SinkError.
    """
    api = lookup.api
    config, state = info["config"], info["state"]
    if not state["messages"]:
        return None
    first_seq, markers = state["first_seq"], marker_subject(api.stream)
    marker = await api.find({"seq": first_seq, "next_by_subj": markers})
    first_at_s = datetime.fromisoformat(state["first_ts"]).timestamp()
    if marker is None or marker.stream_seq != first_seq:
        return first_at_s
    # A subject_transform can move events anywhere, and then each marker has to be skipped.
    subjects = [">"] if config.get("subject_transform") else all_events(api.stream)
    try:
        times = [await first_stored_at_s(lookup, subject) for subject in subjects]
    except SinkRefusedError:
        return first_at_s
    return min((it for it in times if it is not None), default=None)


async def first_stored_at_s(lookup: MessageLookup, subject: str) -> float | None:
    """Return when the first message of `subject` that isn't a marker was stored, or None."""
    next_seq, markers = 1, marker_subject(lookup.api.stream)
    while found := await lookup.first(subject, next_seq):
        if not covers(markers, found.subject):
            return found.stored_at_s
        next_seq = found.stream_seq + 1
    return None


def broker_time_s(info: Mapping[str, Any]) -> float:
    """Return the broker's Unix time in a STREAM.INFO answer, which may differ from this clock's."""
    return datetime.fromisoformat(info["ts"]).timestamp()
