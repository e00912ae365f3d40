"""No event is lost or duplicated when storage fills up, events expire, and NATS is killed."""

import pytest
from tests.support.checklist import ATOMIC_BATCHES
from tests.support.jetstream import ask_jetstream, count_events, last_of_subject
from tests.support.live_consumer import LiveConsumer
from tests.support.nats_cluster import NODES, NatsCluster
from tests.support.servers import limited_account, reload
from tests.support.soak import variants
from tests.support.waiting import wait_until

pytestmark = pytest.mark.short_timers("retries")

_LIMIT_BYTES = 2**20
_COLLECTIONS = ["users", "movies", "orders"]
_ATOMIC_BATCHES = ATOMIC_BATCHES._replace(max_bytes=0).settings


def _limit(kind, replicas):
    """Return the servers' configuration and the settings that allow `_LIMIT_BYTES` of events."""
    return {
        "stream": ("", {"NATS_STREAM_MAX_BYTES": str(_LIMIT_BYTES)}),
        "account": (limited_account(replicas * _LIMIT_BYTES), {}),
        "server": (f"jetstream: {{max_file_store: {_LIMIT_BYTES}}}\n", {}),
    }[kind]


def _fill(deployment, connector, consumer, servers):
    """Write until the stream reaches its limit; return as soon as anybody notices that.

    Each round is one transaction of mixed sizes: a small event can still fit after a large one.
    """

    def is_full():
        is_logged = any(server.has_logged("limits exceeded") for server in servers)
        return is_logged or '"stream_full"' in connector.said()

    sizes, written = [100, 100, 50_000, 100] * 4, 0
    while not is_full():
        with deployment.client.start_session() as session, session.start_transaction():
            for name in deployment.collections:
                documents = [{"text": "x" * size} for size in sizes]
                written += len(
                    deployment.db[name].insert_many(documents, session=session).inserted_ids
                )
        wait_until(
            lambda: is_full() or len(consumer.events) == written,  # noqa: B023 - called now
            timeout_s=60,
            what="the events, or a full stream",
        )


def _restarted(server, start_own_nats, config=""):
    server.kill()
    return start_own_nats(server.data_dir, port=server.port, extra_config=config)


def _state(deployment):
    answer = ask_jetstream(deployment.nats_url, f"STREAM.INFO.{deployment.stream}")
    return answer["state"]


@pytest.mark.parametrize("kind", ["account", *variants("stream", "server")])
def test_a_crash_of_a_full_nats_server_causes_no_loss_or_duplicates(deploy, start_own_nats, kind):
    """The server is killed as soon as the stream, account or server storage limit is reached.

    At a limit, nats-server may store only part of an atomic batch, and then try to complete the
    batch when it restarts. A consumer must still receive every event exactly once.
    """
    config, settings = _limit(kind, replicas=1)
    server = start_own_nats(extra_config=config)
    deployment = deploy(
        nats_server=server,
        collections=_COLLECTIONS,
        make_stream=False,
        NATS_STREAM_MAX_AGE="15s",
        **settings,
    )
    connector = deployment.start_ready()
    with LiveConsumer(server.url, deployment.stream) as consumer:
        _fill(deployment, connector, consumer, [server])
        _restarted(server, start_own_nats, config)
        report = consumer.report(deployment.oracle.committed(), timeout_s=150)
    assert report.is_exact, report
    assert consumer.bytes > _LIMIT_BYTES


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "replicas"),
    [
        ("stream", 3),
        *variants(("stream", 1), ("server", 1), ("server", 3), ("account", 1), ("account", 3)),
    ],
)
def test_a_leader_crash_in_a_full_nats_cluster_causes_no_loss_or_duplicates(
    deploy, start_own_nats, kind, replicas
):
    """The NATS node that leads the stream is killed as soon as a storage limit is reached.

    At a limit, nats-server may store only part of an atomic batch, yet a consumer must receive
    every event exactly once. The stream has three replicas or one, because even in a cluster, a
    stream with one replica fails in the same ways as on a single server.
    """
    config, settings = _limit(kind, replicas)
    servers = NatsCluster(start_own_nats, extra_config=config)
    deployment = deploy(
        nats_server=servers,
        collections=_COLLECTIONS,
        make_stream=False,
        NATS_STREAM_MAX_AGE="40s",  # longer than an election, during which nobody can read
        NATS_STREAM_REPLICAS=str(replicas),
        **settings,
    )
    connector = deployment.start_ready()
    if replicas == len(NODES):
        servers.wait_replicated(deployment.stream)
    leader = servers.leader(deployment.stream)
    with LiveConsumer(servers.url, deployment.stream) as consumer:
        _fill(deployment, connector, consumer, [servers.server(name) for name in NODES])
        servers.kill(leader)
        servers.come_back(leader)
        report = consumer.report(deployment.oracle.committed(), timeout_s=200)
    assert report.is_exact, report
    assert consumer.bytes > _LIMIT_BYTES


@pytest.mark.sample
def test_restarting_nats_at_the_account_storage_limit_loses_no_event(deploy, start_own_nats):
    """Large and small events alternate, and only the small ones still fit into the NATS account.

    A restarted nats-server tries to complete a partly stored atomic batch. If it stored the small
    events and the marker but not the large events, mnc would resume after them and lose them.
    """
    server = start_own_nats(extra_config=limited_account(_LIMIT_BYTES))
    deployment = deploy(
        nats_server=server, collections=["users"], make_stream=False, **_ATOMIC_BATCHES
    )
    connector = deployment.start_ready()
    assert connector.terminate() == 0
    deployment.db.users.insert_many({"text": "x" * size} for size in [300_000, 10] * 5)
    connector = deployment.start()
    wait_until(lambda: server.has_logged("limits exceeded"), what="a full account")
    connector.kill()
    server.stop()
    server = _restarted(server, start_own_nats, limited_account(_LIMIT_BYTES))
    reload(server, limited_account(100 * _LIMIT_BYTES))
    deployment.start()
    deployment.finish(10)


def test_publishing_resumes_after_an_atomic_batch_failed_on_a_full_server(deploy, start_own_nats):
    """A batch that failed for lack of storage must not block all later events.

    nats-server counts the failed batch as unfinished until the server restarts, and here it allows
    only one unfinished batch at a time. mnc must still publish once space is freed.
    """
    limits = "limits: {batch: {max_inflight_per_stream: 1}}"
    server = start_own_nats(extra_config=f"jetstream: {{max_file_store: {_LIMIT_BYTES}, {limits}}}")
    deployment = deploy(
        nats_server=server, collections=["users"], make_stream=False, **_ATOMIC_BATCHES
    )
    assert deployment.start_ready().terminate() == 0
    deployment.db.users.insert_many({"text": "x" * 10_000} for _ in range(150))
    with LiveConsumer(server.url, deployment.stream) as consumer:
        connector = deployment.start()
        connector.wait_not_ready("insufficient resources")
        stored = count_events(server.url, deployment.stream)
        wait_until(lambda: len(consumer.events) == stored, what="the prefix to be read")
        assert connector.terminate() == 0  # the next process doesn't know of the limit
        purge = {"filter": f"{deployment.stream}.>"}
        ask_jetstream(server.url, f"STREAM.PURGE.{deployment.stream}", purge)
        deployment.start()
        report = consumer.report(deployment.oracle.committed(), timeout_s=60)
    assert report.is_exact, report


@pytest.mark.nightly
def test_an_outage_longer_than_the_stream_retention_causes_no_duplicates(deploy, start_own_nats):
    """All messages expire during the outage, so mnc resumes from its checkpoints in MongoDB.

    The `Mnc-Previous` header of the next event still points to the last event before the outage.
    """
    server, names = start_own_nats(), [f"c{number}" for number in range(30)]
    deployment = deploy(
        nats_server=server, collections=names, make_stream=False, NATS_STREAM_MAX_AGE="8s"
    )
    connector = deployment.start_ready()
    with LiveConsumer(server.url, deployment.stream) as consumer:
        for round_number in range(1, 4):
            for name in names:
                deployment.db[name].insert_one({})
            wait_until(
                lambda: len(consumer.events) == round_number * len(names),  # noqa: B023 - used now
                what="the events",
            )
        last_event = last_of_subject(server.url, deployment.stream, f"{deployment.stream}.c0.>")
        connector.run_for(2)  # several times CHECKPOINT_INTERVAL_S
        server.kill()
        connector.run_for(9)
        connector.kill()
        _restarted(server, start_own_nats)
        assert _state(deployment)["messages"] == 0
        deployment.db.c0.insert_one({})
        deployment.start_ready()
        report = consumer.report(deployment.oracle.committed(), timeout_s=30)
        (event,) = deployment.oracle.messages()
    assert report.is_exact, report
    assert event.headers["Mnc-Previous"] == str(last_event.stream_seq)
