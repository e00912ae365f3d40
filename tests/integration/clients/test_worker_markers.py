"""What workers learn from a collection's marker, and what reading it costs a NATS cluster."""

import asyncio
import json
import time

import nats
from tests.conformance.harness import consume
from tests.conformance.services import TIMEOUT_S, serve, start_stream
from tests.support.asyncio_loop import run_asyncio
from tests.support.nats_cluster import NatsCluster

__all__ = ["consume", "serve", "start_stream"]


def test_a_collection_that_is_named_like_a_word_of_the_subject_gets_only_its_own_changes(
    start_stream, serve, consume
):
    """Its filter `cs.users.>` matches all collections, and overlaps with each one's filter."""
    stream = start_stream(NATS_SUBJECT="{stream}.users.{collection}.{id}")
    for number, collection in enumerate(["users", "orders", "idle", "users"], 1):
        stream.insert([number], collection)
    both = serve(stream.nats, collection=["orders", "users"], suffix="-both", user="admin")
    serve(stream.nats, stopsIfLost=True).expect([1, 4]).stop()
    both.expect([1, 2, 4]).stop()
    consume(stream.nats).run().expect("key", ["1", "4"])


async def _next_consumer_requests(url, collection, count):
    """Return the clients' requests to create or update a consumer, while a collection changes."""
    requests = []

    async def note(message):
        requests.append(json.loads(message.data))

    async with await nats.connect(url) as client, asyncio.timeout(TIMEOUT_S):
        await client.subscribe("$JS.API.CONSUMER.CREATE.cs.*.cs_position.users", cb=note)
        while len(requests) < count:
            collection.insert_one({})
            await asyncio.sleep(0.2)
    return requests


def test_a_healthy_replica_reads_its_marker_with_one_request_and_notices_new_subjects(
    start_own_nats, deploy, serve
):
    """Each request is an entry in the Raft log. The short retention turns a minute into 4 s."""
    cluster = NatsCluster(start_own_nats)
    settings = {"NATS_STREAM_NAME": "cs", "NATS_STREAM_REPLICAS": "3", "NATS_STREAM_MAX_AGE": "10s"}
    deployment = deploy(
        nats_server=cluster, collections=["users", "orders"], make_stream=False, **settings
    )
    connector = deployment.start_ready()
    services = serve(cluster.server("n1"))

    def has_started(service):
        deployment.db.users.insert_one({})  # an earlier change may have expired
        return service.handled()

    # A replica pulls at once, but calls its handler only after it has asked the stream's leader.
    services.wait(has_started, "a change")
    began_at_s, url = time.monotonic(), cluster.server("n1").url
    requests = run_asyncio(_next_consumer_requests(url, deployment.db.orders, 3 * len(services)))
    assert not any("action" in it for it in requests)
    assert len(requests) <= len(services) * (1 + (time.monotonic() - began_at_s) / 3)
    assert connector.terminate() == 0
    deployment.start_ready(NATS_SUBJECT="{stream}.v2.{collection}.{id}")
    services.expect_exit(1, "NATS_SUBJECT has changed")
