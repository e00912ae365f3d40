"""A replaced stream is a loss, retention is none, and only a crash can have caused duplicates."""

import math
from dataclasses import replace

import pytest

from mnc.model import ResumeToken
from mnc.position.model import Position, SavedCheckpoint
from mnc.position.vanished import StreamHistory, has_lost_events, repeats_until_s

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
def test_the_cause_decides(stream, is_lost, until_s):
    history = _PURGED._replace(**stream)
    assert has_lost_events(_SAVED, history) == is_lost
    assert repeats_until_s(_SAVED, history) == until_s
    assert not has_lost_events(replace(_SAVED, last_event_seq=0), history)
