"""Keep a collection paused when its stream or its checkpoint collection changes.

`mnc pause` and `mnc resume` write to one checkpoint: the one that the present settings select.
After a change of the settings, the collection may have another checkpoint that knows nothing of the
pause. A start therefore *adopts* a pause that it finds elsewhere, by storing it in the checkpoint:

| What has changed | Where the pause is found |
| --- | --- |
| the checkpoint collection, or it was dropped | the marker |
| the stream | the checkpoint for the previous stream |
| both | the marker in the previous stream |

A pause isn't adopted if the checkpoint has a later command. Both commands store MongoDB's time.
`mnc resume` does so even if the checkpoint has no pause, because one may be about to be adopted.

In doubt, the collection is paused: an operator can resume it, whereas published events can't be
withdrawn. So a marker's pause without a time is adopted unless a request to resume or to forget is
pending. A resume is never adopted, so a collection that returns to an old pause is paused again.
"""

from typing import NamedTuple

from mnc.position.model import Marker, SavedCheckpoint, StreamPosition
from mnc.position.requests import Requests


class PauseElsewhere(NamedTuple):
    """A pause in this connector's checkpoint for another stream."""

    stream: str
    paused_at: int
    """The `Requests.pause_changed_at` of that checkpoint; 0 if unknown."""


class Adoption(NamedTuple):
    """A pause to store in a checkpoint, unless an operator's command gets there first."""

    instead_of: int | None = None
    """The checkpoint's `Requests.pause_changed_at` when it was read."""
    stream: str | None = None
    """The stream whose checkpoint has the pause; None if the pause comes from a marker."""


def from_marker(marker: Marker | None, requests: Requests) -> Adoption | None:
    """Return how to adopt a marker's pause; None if it has none, or `requests` take precedence."""
    if marker is None or not marker.is_paused or not _is_latest(marker.pause_changed_at, requests):
        return None
    return Adoption(requests.pause_changed_at)


def from_checkpoint(
    pause: PauseElsewhere | None, checkpoint: SavedCheckpoint | None, requests: Requests
) -> Adoption | None:
    """Return how to adopt the pause of a collection that has moved or returned to this stream."""
    if pause is None or not _is_latest(pause.paused_at, requests):
        return None
    if checkpoint is not None and _has_run_since(checkpoint, pause.paused_at):
        return None  # both streams were in use, so another connector has the same name
    return Adoption(requests.pause_changed_at, pause.stream)


def last_command(in_stream: StreamPosition | None, requests: Requests) -> int | None:
    """Return the `pause_changed_at` for the next marker of a collection that isn't paused."""
    marker = None if in_stream is None else in_stream.marker
    times = requests.pause_changed_at, None if marker is None else marker.pause_changed_at
    return max((it for it in times if it is not None), default=None)


def _has_run_since(checkpoint: SavedCheckpoint, time_ms: int) -> bool:
    """Return whether a lane has advanced the checkpoint to a position after `time_ms`."""
    token, first = checkpoint.position.token, checkpoint.first
    is_unused = first is not None and first.position.token == token
    return not is_unused and token.cluster_time.seconds > time_ms // 1000


def _is_latest(paused_at: int | None, requests: Requests) -> bool:
    """Return whether a checkpoint lacks a pause, and has no command that came after `paused_at`."""
    if requests.must_pause or requests.forget is not None:
        return False
    if paused_at is None or requests.pause_changed_at is None:
        return requests.pause is None
    return requests.pause_changed_at < paused_at
