"""How a stored message is recognised as a collection's event."""

import pytest
from tests.unit.encode.test_event import change_event, encode

from mnc.encode.rewind import rewound
from mnc.model import Namespace, Rewind
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.connection.wire_format import event_headers
from mnc.nats.markers.position_markers import is_about

_CHANGES = {
    "rename": change_event("rename", documentKey=None, to={"db": "test", "coll": "people"}),
    "dropDatabase": change_event("dropDatabase", documentKey=None, ns={"db": "test"}),
}


@pytest.mark.parametrize("is_rewound", [False, True])
@pytest.mark.parametrize("collection", ["users", "people"])
@pytest.mark.parametrize("change", _CHANGES.values(), ids=_CHANGES)
def test_a_rename_or_database_drop_is_attributed_to_the_collection_that_published_it(
    change, collection, is_rewound
):
    """Renaming `users` to `people` is one MongoDB event, which both collections' lanes publish.

    When mnc searches the stream for a collection's last event in order to resume, it must not
    mistake the other collection's copy for that event. The same applies to `dropDatabase`.
    """
    event = encode(change, collection)
    if is_rewound:
        (event,) = rewound([event], Rewind(since=event.token, replayed=event.token))
    message = StreamMessage(event.subject, 1, 0.0, event_headers(event, {}), event.payload)
    names = ("users", "people")
    owners = [it for it in names if is_about(message, Namespace(database="test", collection=it))]
    assert owners == [collection]
