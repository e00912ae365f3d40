"""A stream with retention limits runs indefinitely without loss, duplicates or growth."""

from contextlib import suppress
from functools import partial
from itertools import cycle

import pytest
from tests.support.cluster import Cluster
from tests.support.deployment import TOKENS
from tests.support.jetstream import ask_jetstream
from tests.support.live_consumer import LiveConsumer
from tests.support.nats_cluster import NatsCluster
from tests.support.soak import SOAK
from tests.support.waiting import wait_until


@pytest.mark.short_timers("retries")
def test_a_full_stream_that_empties_by_expiry_gets_no_duplicates(deploy, start_own_nats):
    """At its size limit, the stream stores the first events of a batch and rejects the rest.

    The stored events expire before mnc retries, so the stream no longer shows that they were
    published. A consumer has already read them, and must not receive them again.
    """
    limits = {"NATS_STREAM_MAX_AGE": "12s", "NATS_STREAM_MAX_BYTES": "1MiB"}
    server = start_own_nats()
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False, **limits)
    connector = deployment.start_ready()
    with LiveConsumer(server.url, deployment.stream) as consumer:
        deployment.db.users.insert_many([{"_id": number} for number in range(2000)])
        connector.wait_not_ready("maximum bytes exceeded")
        report = consumer.report(deployment.oracle.committed(), timeout_s=120)
    assert report.is_exact, report


@pytest.mark.short_timers("retries")
def test_a_backlog_larger_than_the_stream_size_limit_is_delivered(deploy, start_own_nats):
    """`mnc` splits a 1.5 MB backlog into batches that fit a 1 MiB stream as older events expire."""
    server = start_own_nats()
    limits = {"NATS_STREAM_MAX_AGE": "12s", "NATS_STREAM_MAX_BYTES": "1MiB"}
    deployment = deploy(nats_server=server, collections=["users"], make_stream=False, **limits)
    assert deployment.start_ready().terminate() == 0
    deployment.db.users.insert_many([{"text": "x" * 100_000} for _ in range(15)])
    with LiveConsumer(server.url, deployment.stream) as consumer:
        deployment.start()
        report = consumer.report(deployment.oracle.committed(), timeout_s=120)
    assert report.is_exact, report


_MAX_AGE_S = 30
"""Longer than an election of NATS on a busy machine, during which the consumer can't read."""

_MAX_BYTES = 8 * 2**20
_TENANTS = 20
_LARGE = "x" * 1_100_000


class _Production:
    """Three instances, three NATS servers, a stream with limits, and tenants that come and go."""

    def __init__(self, deploy, start_own_nats, folder):
        self.servers = NatsCluster(start_own_nats)
        self.deployment = deploy(
            nats_server=self.servers,
            collections=["users"],
            make_stream=False,
            MONGO_WATCH_COLLECTIONS="users,tenant_*",
            MONGO_WATCH_OPERATIONS="insert,update,replace,delete,drop",
            NATS_STREAM_MAX_AGE=f"{_MAX_AGE_S}s",
            NATS_STREAM_MAX_BYTES=str(_MAX_BYTES),
            NATS_ACK_TIMEOUT_S="2",
        )
        self.streams = self.deployment.stream, f"OBJ_{self.deployment.stream}_payloads"
        self.cluster = Cluster(self.deployment, folder=folder)
        self.cluster.wait_whole()
        self.cluster.wait_working()

    def play_round(self, tenants, fault):
        """Create, write to and drop the tenants' collections, with a fault in the middle."""
        db = self.deployment.db
        for name in tenants:
            db[name].insert_many([{"text": "x" * 2000} for _ in range(10)])
        for name in tenants[:3]:
            db[name].insert_one({"text": _LARGE})
        fault()
        for name in tenants:
            db[name].insert_one({})
            db[name].drop()

    def kill_instance(self, number):
        self.cluster.kill(number)
        self.cluster.start(number)

    def kill_stream_leader(self):
        self.servers.wait_replicated(self.deployment.stream)
        leader = self.servers.leader(self.deployment.stream)
        self.servers.kill(leader)
        self.servers.come_back(leader)

    def state(self, stream):
        """Return the state of a stream; wait while it has no leader."""

        def ask():
            with suppress(OSError):
                return ask_jetstream(self.servers.url, f"STREAM.INFO.{stream}").get("state")

        return wait_until(ask, timeout_s=60, what=f"the state of {stream}")

    def footprint(self):
        """Return the counts that tenants would add to if nothing retired them."""
        metrics = "".join(it.get("/metrics").text for it in self.cluster.instances.values())
        status = self.cluster.status(self.cluster.leader())
        return {
            "checkpoints": self.deployment.db[TOKENS].count_documents(
                {"_id.collection": {"$regex": "^tenant_"}}
            ),
            "assignments": sum("tenant_" in it["collection"] for it in status["assignment"]),
            # Not the counters: a previous owner keeps those for an hour after a failover.
            "lanes": metrics.count('mnc_lane_capturing{collection="tenant_'),
        }


@pytest.mark.nightly
@pytest.mark.parametrize("rounds", [4, pytest.param(40, marks=SOAK)])
def test_storage_and_memory_stay_bounded_while_collections_are_created_and_dropped(
    deploy, start_own_nats, tmp_path, rounds
):
    """More is written than the stream can hold, while mnc instances and NATS nodes are killed.

    A consumer that keeps up misses no event, and the dropped collections leave no state behind.
    """
    production = _Production(deploy, start_own_nats, tmp_path)
    deployment, survivor = production.deployment, production.cluster.instances[0]
    faults = cycle(
        [
            partial(production.kill_instance, 1),
            production.kill_stream_leader,
            partial(production.kill_instance, 2),
        ]
    )
    # Each round has new tenants, and half of the previous round's come back.
    names = [f"tenant_{number}" for number in range((rounds + 1) * _TENANTS // 2)]
    oracle = deployment.new_oracle(collections=["users", *names])
    memory = []
    with LiveConsumer(production.servers.url, deployment.stream) as consumer:
        with deployment.writer(seed=1, pause_s=0.02):
            for number in range(rounds):
                first = number * _TENANTS // 2
                production.play_round(names[first : first + _TENANTS], next(faults))
                wait_until(
                    lambda: consumer.large_payloads >= 3 * (number + 1),  # noqa: B023 - called now
                    timeout_s=120,
                    what="the large payloads of the round",
                )
                assert all(production.state(it)["bytes"] <= _MAX_BYTES for it in production.streams)
                memory.append(survivor.peak_rss_bytes)
        report = consumer.report(oracle.committed(), timeout_s=120)
    assert report.is_exact, report
    assert consumer.large_payloads * len(_LARGE) > _MAX_BYTES
    for stream in production.streams:
        assert (
            ask_jetstream(production.servers.url, f"STREAM.INFO.{stream}")["config"]["num_replicas"]
            == 3
        )
    assert memory[-1] < memory[1] + 30 * 2**20

    def leftovers():
        events, payloads = (production.state(it)["messages"] for it in production.streams)
        found = production.footprint() | {"messages": events - 2, "payloads": payloads}
        print(found)
        return any(found.values())

    # Two markers stay: that of `users`, and one for all retired collections.
    wait_until(lambda: not leftovers(), timeout_s=180, what="nothing to be left of the tenants")
