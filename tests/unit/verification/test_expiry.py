"""`mnc verify` knows from a stream's limits and links which events may have expired."""

import math

import pytest
from tests.fakes.stream_info import info_with

from mnc.verification.expiry import horizon

_HOUR_NS = 3600 * 10**9

_OLDEST = 50


def _info(config, *, created="2025-01-01T00:00:00Z", first_ts="2025-01-01T11:30:00Z"):
    state = {"messages": 1, "first_ts": first_ts}
    return info_with(config, state, created=created, ts="2025-01-01T12:00:00Z")


@pytest.mark.parametrize(
    ("config", "link", "expected"),
    [
        ({}, 7, 0),
        ({"max_bytes": 100, "max_msgs": 100, "discard": "new"}, 7, 0),
        ({"max_bytes": 100, "discard": "old"}, 7, _OLDEST),
        ({"max_msgs": 100, "discard": "old"}, None, _OLDEST),
        ({"max_msgs": 100, "discard": "old"}, 0, 0),
        ({"max_age": _HOUR_NS}, -1, _OLDEST),
        ({"max_age": _HOUR_NS}, None, _OLDEST),
        ({"max_age": _HOUR_NS}, 0, 0),
        ({"max_age": 24 * _HOUR_NS}, None, 0),
        ({"max_age": 24 * _HOUR_NS}, 7, _OLDEST),  # the limit may have been raised
        ({"max_msgs_per_subject": 1}, 7, 0),
    ],
)
def test_only_limits_that_remove_messages_hide_differences(config, link, expected):
    assert horizon(_info(config), has_id=True, first_seq=_OLDEST, link=link) == expected


def test_a_restored_stream_is_as_old_as_its_messages():
    times = {"created": "2025-01-01T11:59:00Z", "first_ts": "2025-01-01T10:00:00Z"}
    info = _info({"max_age": _HOUR_NS}, **times)
    assert horizon(info, has_id=True, first_seq=_OLDEST, link=None) == _OLDEST


def test_a_limit_for_shared_subjects_removes_events_anywhere():
    """An update may be gone while the older insert of its document is still there."""
    info = _info({"max_msgs_per_subject": 10})
    assert horizon(info, has_id=False, first_seq=_OLDEST, link=0) == math.inf
