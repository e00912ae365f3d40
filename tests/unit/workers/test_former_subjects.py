"""A consumer gets former filters only if it then receives exactly its collection's events."""

from types import SimpleNamespace

import pytest

from mnc.errors import NatsRefusedError
from mnc.model import Epoch, ResumeToken, StreamSeq
from mnc.nats.connection.stream_api import StreamMessage
from mnc.nats.markers.marker_format import MarkerContent
from mnc.position.model import Marker, Position
from mnc.workers.former_subjects import widened_filters
from mnc.workers.layout import Layout

_MARKER = Marker(position=Position(token=ResumeToken("82" + "0" * 16), epoch=Epoch(1)))
_PRESENT = "cs.shop.users.*.*"


class _Stream:
    """The part of `StreamApi` that shows the server's version and the collections' subjects."""

    stream = "cs"

    def __init__(self, version, **events):
        self._version = version
        self._markers = {
            f"cs_position.{name}": MarkerContent(_MARKER, events=subject).encode()
            for name, subject in events.items()
        }

    async def leader_info(self):
        config = SimpleNamespace(metadata={"_nats.ver": self._version})
        return SimpleNamespace(config=config, cluster=SimpleNamespace(name=""))

    async def subjects(self, _):
        return self._markers

    async def last_messages(self, subjects):
        return [StreamMessage(name, StreamSeq(1), 0, {}, self._markers[name]) for name in subjects]


@pytest.mark.parametrize(
    ("version", "former"), [("2.12.1", "cs.shop.users.*.*.*"), ("2.12.5", "cs.*.shop.users.*.*")]
)
async def test_a_consumer_gets_the_former_filter_beside_the_present_one(version, former):
    stream = _Stream(version, users=_PRESENT, orders="cs.shop.orders.*.*")
    assert await widened_filters(stream, Layout(_PRESENT), [former]) == sorted([_PRESENT, former])


async def test_filters_are_refused_if_the_server_would_skip_their_events():
    with pytest.raises(NatsRefusedError, match=r"2\.12\.3 can't combine .* needs 2\.12\.5"):
        await widened_filters(_Stream("2.12.3"), Layout(_PRESENT), ["cs.*.shop.users.*.*"])


async def test_a_former_filter_is_refused_if_it_matches_another_collection():
    """The database `users` has taken the place of the collection."""
    stream = _Stream("2.15.1", users=_PRESENT, logins="cs.users.logins.*.*")
    with pytest.raises(NatsRefusedError, match="another collection may now have their subjects"):
        await widened_filters(stream, Layout(_PRESENT), ["cs.users.*.*.*"])
