"""The clients replace a connection that a gateway has silently dropped."""

from types import SimpleNamespace

from tests.conformance.harness import consume
from tests.conformance.services import serve, unlinked
from tests.injection.faults import Strand
from tests.injection.proxy import nats_url, threaded

__all__ = [
    "consume",
    "serve",
    "unlinked",
]


def test_clients_reconnect_when_their_connection_silently_stops_responding(
    unlinked, serve, consume
):
    """The NATS libraries' own pings take four minutes or more to detect a dead connection."""
    unlinked.insert([1])
    with threaded(unlinked.nats.port) as proxy:
        gateway = SimpleNamespace(url=nats_url(proxy.port))
        followers = consume(gateway).run().expect("key", ["1"])
        workers = serve(gateway, concurrency=4).expect([1])
        proxy.inject(Strand())
        unlinked.insert([2])
        followers.expect("key", ["1", "2"])
        workers.reach("handled", key="2").reach_log("hasn't answered a ping").stop()
