"""`mnc verify` works out which events retention may have removed from the stream.

A document whose events have merely expired must not be mistaken for one that mnc failed to publish.
"""

import math

import pytest
from tests.fakes.stream_info import info_with

from mnc.commands.verification.expiry import horizon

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
def test_verify_assumes_expired_events_only_if_a_stream_limit_could_have_removed_them(
    config, link, expected
):
    """`mnc verify` accepts that a document has no event only if retention may have removed it.

    For example, a size limit removes events with `discard: old`, but not with `discard: new`.
    `expected` is the sequence number below which events may have expired, or 0 if none have. `link`
    is the oldest remaining event's reference to the collection's previous event: 0 if there was no
    previous event, and None if that is unknown.
    """
    assert horizon(_info(config), has_id=True, first_seq=_OLDEST, link=link) == expected


def test_the_age_of_a_restored_stream_is_taken_from_its_oldest_message():
    """`mnc verify` uses a stream's age to decide whether `max_age` may have removed events.

    A stream that was restored from a backup has a recent creation time, which would wrongly suggest
    that no event can have expired yet.
    """
    times = {"created": "2025-01-01T11:59:00Z", "first_ts": "2025-01-01T10:00:00Z"}
    info = _info({"max_age": _HOUR_NS}, **times)
    assert horizon(info, has_id=True, first_seq=_OLDEST, link=None) == _OLDEST


def test_any_event_may_have_expired_if_documents_share_a_subject_with_a_message_limit():
    """`mnc verify` normally assumes that retention removes only the stream's oldest events.

    That is false with `max_msgs_per_subject` if subjects have no document id. Other documents'
    updates can push out a document's latest update, while its older insert remains on another
    subject.
    """
    info = _info({"max_msgs_per_subject": 10})
    assert horizon(info, has_id=False, first_seq=_OLDEST, link=0) == math.inf
