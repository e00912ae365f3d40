"""Find settings that are valid on their own, but conflict with a stream's name. Pure."""

from collections.abc import Iterator, Sequence
from typing import Final

from mnc.config.collection import STREAM_MAX_BYTES
from mnc.encode.subject import StreamSubjects

_NOTICES: Final = "_notices"


def stream_conflicts(
    streams: Sequence[StreamSubjects], *, inbox_prefix: str, has_notices: bool
) -> Iterator[tuple[str, str]]:
    """Yield the name and the problem of each conflicting setting.

    `streams` must start with the main stream.
    """
    replies = {_shape(f"{inbox_prefix}.*"), _shape(f"{inbox_prefix}.*.*")}
    for subjects in streams:
        if not replies.isdisjoint(map(_shape, subjects.stored)):
            yield (
                "nats_inbox_prefix",
                f"stream {subjects.stream} would capture replies with this prefix as events",
            )
    notices = streams[0].stream + _NOTICES
    if has_notices and len(notices.encode()) > STREAM_MAX_BYTES:
        problem = f"NATS_STREAM_NAME followed by {_NOTICES} is longer than {STREAM_MAX_BYTES} bytes"
        yield "nats_notices", problem
    if has_notices and any(subjects.stream == notices for subjects in streams):
        yield (
            "nats_notices",
            (
                f"a section publishes its events to the stream {notices}, which is reserved for "
                "notices"
            ),
        )


def _shape(subject: str) -> tuple[str, int]:
    """Return a subject's first token and its number of dots.

    That is enough to detect an overlap, because the other tokens of a stream's subjects are
    wildcards.
    """
    return subject.partition(".")[0], subject.count(".")
