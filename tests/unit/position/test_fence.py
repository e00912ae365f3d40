"""After a lost acknowledgement, the stream's position shows how much of a batch was stored."""

from dataclasses import replace

import pytest
from tests.fakes.values import checkpoint, events, marked

from mnc.position.fence import count_stored, fenced_by_marker

_BATCH = events(11, 14)


@pytest.mark.parametrize(
    ("reached", "found", "expected"),
    [
        # Nothing was ever published.
        (checkpoint(10, stream_seq=0), None, 0),
        # The marker is where it was left.
        (checkpoint(10, stream_seq=7), checkpoint(10, stream_seq=7), 0),
        # The same after idle progress, which moves the position and not the marker.
        (checkpoint(10, stream_seq=7), checkpoint(3, stream_seq=7), 0),
        # The marker is at one of the batch's events, so the events up to that one are stored.
        (checkpoint(10, stream_seq=7), checkpoint(14, stream_seq=12), 4),
        (checkpoint(10, stream_seq=7), checkpoint(12, stream_seq=10), 2),
        (checkpoint(10, stream_seq=7), checkpoint(11, stream_seq=9), 1),
        (checkpoint(10, stream_seq=0), checkpoint(14, stream_seq=5), 4),
        # The marker is within the batch, and has this owner's epoch.
        (
            checkpoint(10, stream_seq=7, epoch=1),
            checkpoint(13, stream_seq=12, epoch=1),
            3,
        ),
        # The position comes from an event, and events have no epoch.
        (checkpoint(10, stream_seq=7, epoch=1), checkpoint(14, stream_seq=12), 4),
        # A later owner has stored the same events, or none yet.
        (checkpoint(10, stream_seq=7, epoch=1), checkpoint(13, stream_seq=12, epoch=2), None),
        (checkpoint(10, stream_seq=7, epoch=1), checkpoint(10, stream_seq=8, epoch=2), None),
        # The marker is gone: the stream was purged or recreated.
        (checkpoint(10, stream_seq=7), None, None),
        # Only an event is left, because the collection was retired and its marker has expired.
        (checkpoint(10, stream_seq=7), checkpoint(14, stream_seq=0), None),
        # The marker has the expected number but an unknown position: the stream was recreated.
        (checkpoint(10, stream_seq=7), checkpoint(20, stream_seq=7), None),
        # Events are stored after the marker, which doesn't cover them.
        (checkpoint(10, stream_seq=7), checkpoint(11, stream_seq=7), 1),
        # The marker was replaced by one with the same position.
        (checkpoint(10, stream_seq=7), checkpoint(10, stream_seq=9), 0),
        # ... by a single instance that has taken over from a cluster.
        (checkpoint(10, stream_seq=7, epoch=5), checkpoint(10, stream_seq=9), None),
        # Another writer went beyond the batch, or wrote a marker with an earlier position.
        (checkpoint(10, stream_seq=7), checkpoint(15, stream_seq=13), None),
        (checkpoint(10, stream_seq=0), checkpoint(20, stream_seq=5), None),
        (checkpoint(10, stream_seq=7), checkpoint(9, stream_seq=9), None),
    ],
)
def test_the_marker_shows_how_many_events_of_an_unacknowledged_batch_were_stored(
    reached, found, expected
):
    """After a lost acknowledgement, the lane compares the stream's position with the batch it sent.

    For a batch of events 11 to 14, a position at event 12 means that two were stored. The result is
    None if another instance has taken over, or the marker is gone.
    """
    assert count_stored(reached, _BATCH, found and marked(found)) == expected


@pytest.mark.parametrize(
    ("paused_at", "expected"),
    [
        (checkpoint(10, stream_seq=9), None),
        (checkpoint(12, stream_seq=11), None),
        (checkpoint(14, stream_seq=13), None),
        # Without atomic batches, a resumed lane can't replace the marker that it started from.
        (checkpoint(10, stream_seq=7), 0),
    ],
)
def test_publishing_stops_if_another_instance_has_marked_the_collection_as_paused(
    paused_at, expected
):
    """A lane checks the marker after a lost acknowledgement, and finds a new one flagged as paused.

    The lane must not resend its batch, because `mnc pause` has already confirmed to the operator
    that nothing more will be published.
    """
    found = marked(paused_at)
    found = replace(found, marker=replace(found.marker, is_paused=True))
    assert count_stored(checkpoint(10, stream_seq=7), _BATCH, found) == expected


def test_a_position_read_from_an_event_inherits_the_ownership_epoch_of_the_last_marker():
    """If a non-atomic batch is cut off before its marker, the position comes from its last event.

    A position includes the epoch, a number that increases with each new owner of the collection. An
    instance won't take over a collection whose position has a higher epoch than its own. Markers
    store the epoch, but events don't. So the position must keep the previous marker's epoch, or a
    former owner could take the collection back.
    """
    marker, event = checkpoint(3, stream_seq=7, epoch=4), checkpoint(5, stream_seq=9)
    found = fenced_by_marker(marked(marker), marked(event))
    assert found.progress == checkpoint(5, stream_seq=7, epoch=4)
