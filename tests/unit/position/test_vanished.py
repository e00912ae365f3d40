"""Whether events were lost or may be duplicated when a collection's messages have vanished."""

import math
from dataclasses import replace

import pytest

from mnc.model import ResumeToken
from mnc.position.model import Position, SavedCheckpoint, StreamPosition
from mnc.position.vanished import (
    RemovedTail,
    StreamHistory,
    has_lost_events,
    repeats_until_s,
    tail_repeats_until_s,
)

_SAVED = SavedCheckpoint(
    position=Position(token=ResumeToken.before(5000), quiet_since=ResumeToken.before(1000)),
    stream_seq=50,
    last_event_seq=49,
)
_PURGED = StreamHistory(created_s=10, last_seq=90, expired_until_s=-math.inf, idle_s=(5030, 9000))


@pytest.mark.parametrize(
    ("stream", "is_lost", "until_s"),
    [
        pytest.param({}, False, 5030, id="purged after later messages"),
        pytest.param({"last_seq": 50}, False, None, id="purged with nothing after the checkpoint"),
        pytest.param({"idle_s": (20, 30)}, False, 5120, id="purged before a failover"),
        pytest.param({"created_s": 2000}, False, 5030, id="replaced long ago, and purged now"),
        pytest.param({"last_seq": 0}, True, None, id="its storage is gone"),
        pytest.param({"created_s": 6000}, True, None, id="replaced, and refilled by others"),
        pytest.param({"last_seq": 0, "expired_until_s": 2000}, False, None, id="all had expired"),
    ],
)
def test_a_replaced_stream_counts_as_data_loss_but_a_purge_or_expiry_does_not(
    stream, is_lost, until_s
):
    """If all of a collection's messages are gone at startup, mnc reports loss only for some causes.

    A recreated stream has lost events, unless they had expired or none were ever published. A purge
    is deliberate, and isn't reported as loss. But without its marker, the collection resumes from
    the checkpoint, which may lag. So if the purged stream had messages after the checkpoint, mnc
    warns that changes up to the time `until_s` may be published twice.
    """
    history = _PURGED._replace(**stream)
    assert has_lost_events(_SAVED, history, is_replacement=False) == is_lost
    assert repeats_until_s(_SAVED, history) == until_s
    assert not has_lost_events(replace(_SAVED, last_event_seq=0), history, is_replacement=True)


def test_a_purge_is_no_loss_if_the_streams_creation_time_has_changed_long_before():
    """Some servers change that time at a restart, so the checkpoint names another stream."""
    assert not has_lost_events(_SAVED, _PURGED._replace(created_s=2000), is_replacement=True)


@pytest.mark.parametrize(
    ("checkpoint", "until_s"),
    [
        pytest.param(None, 6001, id="no checkpoint"),
        pytest.param(_SAVED, 6001, id="its next change may be older than the chain"),
        pytest.param(replace(_SAVED, last_event_seq=60), None, id="the checkpoint has the chain"),
        pytest.param(
            replace(_SAVED, position=Position(token=ResumeToken.before(7000))),
            None,
            id="it has got further, so a later rewind isn't reported",
        ),
    ],
)
def test_a_removed_chain_is_suspected_only_of_a_collection_that_is_behind_it(checkpoint, until_s):
    marked = StreamPosition(position=Position(token=ResumeToken.before(1000)), stream_seq=50)
    assert tail_repeats_until_s(marked, checkpoint, RemovedTail(60, 6000)) == until_s
