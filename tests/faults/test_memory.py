"""Memory stays bounded while NATS is slow or unreachable, however large the backlog is."""

import time
from dataclasses import dataclass

import pytest
from tests.injection.faults import Heal, Hold, Throttle
from tests.injection.proxy import nats_url, threaded
from tests.support.soak import SOAK

MAX_RSS_BYTES = 200 * 1000 * 1000

BYTES_PER_S = 20_000_000
"""How slow the broker is: the connector alone would be several times as fast."""

SMALL, LARGE = "small", "large"

DOCUMENT = "x" * 100_000
DOCUMENTS_AT_ONCE = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    updates: int
    large_documents: int
    frozen_s: float
    timeout_s: float

    @property
    def events(self):
        """How many change events it causes: each updated document was inserted before."""
        return 2 * self.updates + self.large_documents


def write(deployment, load):
    small, large = deployment.db[SMALL], deployment.db[LARGE]
    small.insert_many({"n": 0} for _ in range(load.updates))
    assert small.update_many({}, {"$inc": {"n": 1}}).modified_count == load.updates
    for _ in range(load.large_documents // DOCUMENTS_AT_ONCE):
        large.insert_many({"text": DOCUMENT} for _ in range(DOCUMENTS_AT_ONCE))


def wait_drained(connector, load):
    """Wait until all events are stored, without asking so often that it slows the connector."""
    deadline = time.monotonic() + load.timeout_s
    while connector.counted("events_published") < load.events:
        assert time.monotonic() < deadline, "the events were not stored in time"
        connector.run_for(0.5)


@pytest.mark.parametrize(
    "load",
    [
        Load(updates=2_000, large_documents=2_500, frozen_s=3, timeout_s=120),
        pytest.param(
            Load(updates=200_000, large_documents=20_000, frozen_s=30, timeout_s=1200), marks=SOAK
        ),
    ],
    ids=["sample", "full"],
)
def test_memory_stays_bounded_while_the_broker_is_slow(
    deploy, start_own_mongod, start_own_nats, load
):
    """`mnc` uses under 200 MB while a backlog drains through a throttled link that also stalls.

    The backlog is about 250 MB in the short run, so that buffering it would exceed the limit, and
    2 GB in the soak run.
    """
    mongod, nats_server = start_own_mongod(oplog_size_mb=8192), start_own_nats()
    with threaded(nats_server.port) as link:
        deployment = deploy(
            mongod=mongod,
            nats_server=nats_server,
            collections=(SMALL, LARGE),
            NATS_SERVER_URL=nats_url(link.port),
        )
        connector = deployment.start_ready()
        link.inject(Throttle(bytes_per_s=BYTES_PER_S))
        write(deployment, load)
        link.inject(Hold())
        connector.run_for(load.frozen_s)
        link.inject(Heal())
        link.inject(Throttle(bytes_per_s=BYTES_PER_S))
        wait_drained(connector, load)
        peak = connector.peak_rss_bytes
        print(f"at most {peak / 1e6:.0f} MB")
        assert peak < MAX_RSS_BYTES
        deployment.finish(load.events)
