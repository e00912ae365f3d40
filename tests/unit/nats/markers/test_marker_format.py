"""The bytes of a marker, which other releases and the clients read too."""

import pytest
from tests.fakes.values import token

from mnc.errors import NatsRefusedError
from mnc.json_text import to_json
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.marker_format import MarkerContent, StoredMarker
from mnc.position.model import Marker, Position

_POSITION = {"token": token(1).data, "epoch": 0}
_UNKNOWN = {"later": [1], "form": {"digest": "d", "since": 1, "id": "i", "later": True}}


def _stored(payload, *, stream_seq=70):
    return StoredMarker.decode(StreamMessage("cs_position.users", stream_seq, 0.0, {}, payload))


def test_a_marker_is_read_as_it_was_written():
    content = MarkerContent(
        Marker(position=Position(token=token(1))),
        events="cs.*.users.>",
        earlier=("cs.users.*.*",),
        order="-oi",
        covers=0,
        previous=-1,
        settings={"payload": "event"},
    )
    assert _stored(content.encode()).content == content
    assert content.encode().endswith(
        b'"events":"cs.*.users.>","earlier":["cs.users.*.*"],"order":"-oi","covers":0,'
        b'"previous":-1,"settings":{"payload":"event"}}'
    )


def test_a_renewal_preserves_the_fence_the_link_and_unknown_fields():
    original = _stored(to_json({**_POSITION, "previous": -1, **_UNKNOWN}))
    payload = original.encode_renewed(covers=80)
    assert payload == to_json({**_POSITION, "previous": 69, **_UNKNOWN, "renews": 70, "covers": 80})
    second = _stored(_stored(payload, stream_seq=90).encode_renewed(covers=None), stream_seq=99)
    assert (second.fence, second.last_event_seq, second.covered_seq) == (70, 69, None)


def test_a_release_changes_the_fence_and_preserves_unknown_fields():
    payload = _stored(to_json({**_POSITION, **_UNKNOWN, "renews": 5})).encode_released(covers=70)
    assert payload == to_json({**_POSITION, **_UNKNOWN, "released": True, "covers": 70})


def test_a_release_by_a_version_without_renewals_changes_the_fence_too():
    assert _stored(to_json({**_POSITION, "renews": 5, "released": True})).fence == 70


def test_a_damaged_number_is_unknown():
    stored = _stored(to_json({**_POSITION, "renews": "5", "covers": [], "previous": "x"}))
    assert (stored.fence, stored.covered_seq, stored.last_event_seq) == (70, None, None)


@pytest.mark.parametrize("damage", [{"earlier": 5}, {"earlier": [5]}, {"events": {}}])
def test_a_marker_with_a_damaged_filter_is_reported_by_its_subject(damage):
    with pytest.raises(NatsRefusedError, match=r"cs_position\.users"):
        _stored(to_json({**_POSITION, **damage}))
