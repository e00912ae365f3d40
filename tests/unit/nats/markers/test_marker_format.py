"""The serialised form of a marker, which other mnc versions and the clients also read."""

import pytest
from tests.fakes.values import token

from mnc.errors import NatsRefusedError
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.marker_format import MarkerContent, StoredMarker
from mnc.nats.markers.subject_history import SubjectHistory
from mnc.position.model import Marker, Position
from mnc.support.json_text import to_json

_POSITION = {"token": token(1).data, "epoch": 0}
_UNKNOWN = {"later": [1], "form": {"digest": "d", "since": 1, "id": "i", "later": True}}


def _stored(payload, *, stream_seq=70):
    return StoredMarker.decode(StreamMessage("cs_position.users", stream_seq, 0.0, {}, payload))


def test_a_marker_round_trips_through_its_json_encoding():
    content = MarkerContent(
        Marker(position=Position(token=token(1))),
        events="cs.*.users.>",
        order="-oi",
        covers=0,
        previous=-1,
        settings={"payload": "event"},
    )
    history = SubjectHistory.of_filters(content.shape("cs_position.users"), ["cs.users.*.*"])
    content = content._replace(history=history)
    assert _stored(content.encode()).content == content
    assert content.encode().endswith(
        b'"events":"cs.*.users.>","order":"-oi","covers":0,'
        b'"previous":-1,"settings":{"payload":"event"},"earlier":["cs.users.*.*"]}'
    )


def test_a_rewritten_marker_keeps_the_sequence_numbers_and_unknown_fields_of_the_original():
    """A copy of a marker keeps the original's fence, last event number and unknown fields.

    mnc periodically copies an idle collection's marker to the end of the stream, without telling
    the lane. The lane's fence is still the original's sequence number, 70, so the copy records that
    number in `renews`. Otherwise the lane would take the copy for another instance's write. A copy
    of the copy has the same fence and last event number.
    """
    original = _stored(to_json({**_POSITION, "previous": -1, **_UNKNOWN}))
    payload = original.encode_renewed(covers=80)
    assert payload == to_json({**_POSITION, "previous": 69, **_UNKNOWN, "renews": 70, "covers": 80})
    second = _stored(_stored(payload, stream_seq=90).encode_renewed(covers=None), stream_seq=99)
    assert (second.fence, second.last_event_seq, second.covered_seq) == (70, 69, None)


def test_the_final_marker_of_a_dropped_collection_gets_a_new_fence_and_keeps_unknown_fields():
    """A dropped collection's last marker invalidates the fence, so no stalled instance can publish.

    The marker is a copy of the previous one, flagged `released`. The copy keeps fields from newer
    versions of mnc, but omits `renews`, the field that keeps an earlier fence valid.
    """
    payload = _stored(to_json({**_POSITION, **_UNKNOWN, "renews": 5})).encode_retired(covers=70)
    assert payload == to_json({**_POSITION, **_UNKNOWN, "released": True, "covers": 70})


def test_a_stale_sequence_number_in_the_final_marker_of_a_dropped_collection_is_ignored():
    """In a dropped collection's final (`released`) marker, the field `renews` is not the fence.

    In other markers, `renews` keeps an earlier marker's sequence number (here 5) valid as the
    fence. Older versions of mnc left the field in the final marker too, which would let a stalled
    instance publish after the drop. So the fence is the final marker's own sequence number, 70.
    """
    assert _stored(to_json({**_POSITION, "renews": 5, "released": True})).fence == 70


def test_a_corrupt_sequence_number_in_a_marker_is_treated_as_absent():
    """A marker's JSON has optional sequence numbers, such as that of the collection's last event.

    If one of them isn't a number, the marker is still read, as if that field were missing.
    """
    stored = _stored(to_json({**_POSITION, "renews": "5", "covers": [], "previous": "x"}))
    assert (stored.fence, stored.covered_seq, stored.last_event_seq) == (70, None, None)


@pytest.mark.parametrize("damage", [{"earlier": 5}, {"earlier": [5]}, {"events": {}}])
def test_a_corrupt_subject_filter_in_a_marker_raises_an_error_that_names_the_marker(damage):
    """A marker records the subjects of its collection's events, and those must be strings.

    For any other value, the error gives the marker's own subject, such as `cs_position.users`.
    """
    with pytest.raises(NatsRefusedError, match=r"cs_position\.users"):
        _stored(to_json({**_POSITION, **damage}))
