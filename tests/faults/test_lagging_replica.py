"""Readers get all messages although NATS serves them from a replica that is catching up."""

from contextlib import closing

import pytest
import trio
from tests.support.jetstream import create_stream, publish_message
from tests.support.nats_cluster import NatsCluster
from tests.support.nats_reader import Connection
from tests.support.servers import OLD_SERVERS, login

from mnc.config import NatsSecurity
from mnc.errors import NatsUnavailableError
from mnc.nats.connection.session import NatsSession
from mnc.nats.connection.stream_api import StreamApi
from mnc.nats.read import consumer, lookup
from mnc.nats.read.pull import create_consumer
from mnc.nats.read.tail import StreamFollower

_CONFIG = """
no_auth_user: operator
authorization { users: [
  {user: operator, password: operator}
  {user: reader, password: reader, permissions: {publish: {deny: ["$JS.API.STREAM.MSG.GET.>"]}}}
] }
"""

_MISSED = 20_000
"""So many messages make the leader compact its log, so the replica has to request them."""

_NO_CATCH_UP = 'permissions { import: {deny: "$JSC.SYNC.>"}, export: {deny: "$JSC.SYNC.>"} }'
"""The routes drop that request, so the replica stays behind for the whole test."""

_ANN = "cs.users.*.ann"


def _fall_behind(cluster):
    """Let a replica miss two of Ann's three events; return its name and the leader's URL."""
    create_stream(cluster.url, "cs", replicas=3)
    publish_message(cluster.url, "cs.users.insert.ann")
    cluster.wait_replicated("cs")
    url, away = cluster.server(cluster.leader("cs")).url, cluster.followers("cs")[0]
    cluster.stop(away)
    with closing(Connection(url, 60)) as connection:
        for _ in range(_MISSED // 500):
            for _ in range(500):
                connection.publish("cs.orders.update.1", bytes(1000), {})
            for _ in range(500):
                connection.receive()
    publish_message(url, "cs.users.update.ann")
    publish_message(url, "cs.users.delete.ann")
    cluster.come_back(away)
    return away, url


def _place_first_consumers(monkeypatch, server):
    """Let each reader's first consumer run on `server`, and the later ones elsewhere.

    NATS leaves that to chance, and a reader gives up after seven useless consumers in a row.
    """
    placed = set()

    async def create(api, info, **options):
        while api not in placed:
            try:
                created = await create_consumer(api, info, **options)
            except NatsUnavailableError:  # JetStream's meta leader may have been on that server
                created = {"cluster": {}}
            if created["cluster"].get("leader") == server:
                assert created["delivered"]["stream_seq"] < _MISSED or not created["num_pending"]
                assert created["num_pending"] <= 1, "the replica has caught up"
                placed.add(api)
                return created
            await trio.sleep(0.1)
        while True:
            created = await create_consumer(api, info, **options)
            if created["cluster"].get("leader") != server:
                return created

    for module in (consumer, lookup):
        monkeypatch.setattr(module, "create_consumer", create)


@pytest.mark.parametrize("version", [None, pytest.param(OLD_SERVERS[0], marks=pytest.mark.nightly)])
async def test_mnc_reads_its_stream_to_the_end_even_if_it_starts_on_a_lagging_nats_replica(
    nursery, start_own_nats, monkeypatch, version
):
    """The last message on a lagging NATS replica must not be mistaken for the end of the stream.

    mnc reads streams to find what to delete: the events of a document that an operator erases, or a
    dropped collection's keys in a KV bucket. Stopping early would leave some of them behind.
    """

    def start(*arguments, extra_config, **options):
        config = extra_config.replace("routes:", f"{_NO_CATCH_UP}, routes:")
        return start_own_nats(*arguments, extra_config=config, **options)

    cluster = NatsCluster(start, versions=[version] * 3, extra_config=_CONFIG)
    away, url = _fall_behind(cluster)
    _place_first_consumers(monkeypatch, away)
    events = [1, _MISSED + 2, _MISSED + 3]

    async def connect(user):
        session = NatsSession([login(url, user)], name="test", security=NatsSecurity())
        await nursery.start(session.run)
        await session.wait_connected()
        return session

    async def read(session, **options):
        follower, found = (
            StreamFollower(session, stream="cs", subject_filters=[_ANN], **options),
            [],
        )
        while not follower.is_at_end:
            found += await follower.next_batch()
        return [it.stream_seq for it in found]

    with trio.fail_after(120):
        operator, reader = await connect("operator"), await connect("reader")
        assert await read(operator, start=1, until_now=True) == events
        assert await read(operator, start=1, waits=False, headers_only=True) == events
        assert await read(operator, start=events[-1], until_now=True) == events[-1:]
        assert await read(reader, start=1, until_now=True) == events
        through_consumers = lookup.MessageLookup(
            StreamApi(reader, stream="cs"), prefers_consumers=True
        )
        assert await through_consumers.last_seqs([_ANN]) == {_ANN: events[-1]}
