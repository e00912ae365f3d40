"""Connection options for MongoDB, and what mnc concludes from the servers' heartbeats."""

from datetime import UTC, datetime
from types import SimpleNamespace

import dns.resolver
import pytest
import trio
from bson.timestamp import Timestamp
from pymongo.hello import Hello
from pymongo.monitoring import ServerHeartbeatFailedEvent, ServerHeartbeatSucceededEvent
from pymongo.server_description import ServerDescription
from structlog.testing import capture_logs

from mnc.errors import ConfigError, SourceUnavailableError
from mnc.mongo.connection.client import MongoConnection
from mnc.mongo.connection.read_member import ReplicaSet, commit_point, majority_wait


async def reason(connection):
    with pytest.raises(SourceUnavailableError) as caught:
        await connection.check()
    return str(caught.value)


async def test_a_failed_srv_lookup_is_retried_on_each_health_check(monkeypatch):
    """Creating the connection needs no DNS, and each check reports the current DNS error."""
    answers = [dns.resolver.NoNameservers, dns.resolver.LifetimeTimeout, dns.resolver.NXDOMAIN]

    def resolve(*_, **__):
        raise answers.pop(0)

    monkeypatch.setattr(dns.resolver, "resolve", resolve)
    with trio.fail_after(10):
        connection = MongoConnection("mongodb+srv://db.mnc.test/shop", app_name="test")
        assert connection.database.name == "shop"
        assert len(answers) == 3
        assert "DNS doesn't answer" in await reason(connection)
        assert "DNS doesn't answer" in await reason(connection)
        assert "no SRV record" in await reason(connection)
        await connection.close()


def test_resetting_connection_pools_tolerates_a_member_discovered_at_the_same_time(monkeypatch):
    """`mnc` can replace its pooled MongoDB connections while PyMongo is discovering a new member.

    `mnc` loops over PyMongo's dictionary of replica set members to reset each member's pool.
    PyMongo's monitor threads may add a member meanwhile, which must not make the loop raise. The
    new member is skipped, because it has no old connections.
    """
    connection = MongoConnection("mongodb://a/shop", app_name="test")
    renewed, servers = [], {}

    def add(name):
        def renew():
            renewed.append(name)
            add("b")

        servers[name] = SimpleNamespace(pool=SimpleNamespace(reset_without_pause=renew))

    add("a")
    monkeypatch.setattr(connection.client, "_topology", SimpleNamespace(_servers=servers))
    connection.renew_connections()
    monkeypatch.undo()
    assert renewed == ["a"]


def test_an_unknown_compressor_is_logged_and_ignored():
    """A missing compressor only costs bandwidth, so it is not a configuration error."""
    with capture_logs() as logs:
        MongoConnection("mongodb://h/shop?compressors=lz4,zlib", app_name="test")
    (line,) = logs
    assert line["event"] == "mongo.option_ignored"
    assert "compressor" in line["reason"]


@pytest.mark.parametrize(
    ("options", "name", "value"),
    [
        ("?connectTimeoutMS=7000", "connect_timeout", 7.0),
        ("?CONNECTTIMEOUTMS=7000", "connect_timeout", 7.0),
        ("", "connect_timeout", 3.0),
        ("?socketTimeoutMS=100", "socket_timeout", None),
        ("?appName=shop", "appname", "shop"),
        ("", "appname", "test"),
    ],
)
def test_uri_options_override_defaults_except_for_the_socket_timeout(options, name, value):
    """Options in MONGO_URI take precedence over mnc's defaults, but `socketTimeoutMS` is ignored.

    A change stream that resumes far back may scan the oplog for a long time before it replies. A
    socket timeout would abort that scan, and every retry would begin the same scan again.
    """
    connection = MongoConnection(f"mongodb://h/shop{options}", app_name="test")
    pool = connection.client.options.pool_options
    found = pool.metadata["application"]["name"] if name == "appname" else getattr(pool, name)
    assert found == value


@pytest.mark.parametrize(
    "options",
    [
        "readConcernLevel=snapshot",
        "timeoutMS=100",
        "maxPoolSize=1&waitQueueTimeoutMS=50",
        "minPoolSize=200",
    ],
)
def test_uri_options_for_read_concern_pool_size_and_operation_timeouts_are_ignored(options):
    """The connector picks its own read concerns, and needs a connection for each change stream."""
    client = MongoConnection(f"mongodb://h/shop?{options}", app_name="test").client
    assert client.read_concern.level == "local"
    assert client.options.pool_options.max_pool_size == 0  # no limit
    assert client.options.pool_options.wait_queue_timeout is None
    assert client.options.timeout is None


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("readPreference=secondary&maxStalenessSeconds=30", "must be at least 90"),
        ("readPreferenceTags=use:analytics", "primary cannot be combined with tags"),
    ],
)
def test_an_invalid_read_preference_is_a_config_error(options, said):
    """Otherwise mnc would read from the primary, or from no member, without any explanation."""
    with pytest.raises(ConfigError, match=said):
        MongoConnection(f"mongodb://h/shop?{options}", app_name="test")


def test_all_calls_go_to_the_same_mongos():
    """If MONGO_URI lists several mongos routers, mnc uses the same one while it is available.

    A cursor exists only on the mongos that opened it, so a `getMore` sent to another one would
    fail.
    """
    choose = MongoConnection("mongodb://a,b/shop", app_name="test").client.options.server_selector
    a, b, c = (ServerDescription((name, 27017)) for name in "abc")
    assert choose([c, a, b]) == choose([b, c, a]) == [a]
    assert choose([c, b]) == [b]
    assert choose([]) == []


_ADDRESS = ("db", 27017)
_GHOST = {"isreplicaset": True, "info": "Does not have a valid replica set config"}


def _hello(now, last, majority):
    """Return a primary's `hello` reply with these times for its last and last majority write."""
    return {
        "localTime": datetime.fromtimestamp(now, UTC),
        "lastWrite": {
            "opTime": {"ts": Timestamp(last, 1), "t": 1},
            "lastWriteDate": datetime.fromtimestamp(last, UTC),
            "majorityOpTime": {"ts": Timestamp(majority, 1), "t": 1},
            "majorityWriteDate": datetime.fromtimestamp(majority, UTC),
        },
    }


@pytest.mark.parametrize(
    ("writes", "stuck_s"),
    [
        ([(100, 100)] * 60, 0),
        ([(100, 100), (110, 100), (110, 110), (120, 110)], 0),
        ([(100 + second, 70 + second) for second in range(60)], 0),
        ([(100, 100)] + [(101 + second, 100) for second in range(20)], 19),
        ([(100, 100)] + [(101, 100)] * 20, 19),
        ([(101, 100)], 0),
        ([(101, 100), (101, 100)], 901),
        ([(101, 100), (101, 101)], 0),
    ],
    ids=["idle", "no-ops", "slow", "busy", "one-write", "first-reply", "old", "healthy"],
)
def test_the_majority_commit_point_is_stuck_if_it_stalls_while_writes_are_pending(writes, stuck_s):
    """A replica set that is idle, or that lags but keeps advancing, is not considered stuck."""
    point = None
    for now, (last, majority) in enumerate(writes, 1000):
        point = commit_point(_hello(now, last, majority), point, now=now)
    assert point.stuck_s == stuck_s


@pytest.mark.parametrize(
    ("writes", "late_s"),
    [
        ([(100, 100)] * 60, 0),
        ([(100, 100), (110, 100), (110, 110), (120, 110), (120, 120)], 0),
        ([(100 + second, 99 + second) for second in range(60)], 0),
        ([(100 + second, 95 + second) for second in range(60)], 4),
        ([(100, 100)] + [(101, 100)] * 5, 4),
        ([(100 + second, 95 + second) for second in range(9)] + [(108, 108)] * 3, 0),
    ],
    ids=["idle", "no-ops", "healthy", "slow", "waiting", "over"],
)
def test_replication_lag_is_the_time_that_a_write_waits_for_majority_commit(writes, late_s):
    """The age of the last committed write would be misleading, because the primary may be idle."""
    wait = None
    for now, (last, majority) in enumerate(writes, 1000):
        wait = majority_wait(_hello(now, last, majority), wait, now=now)
    assert max(wait.waited_s, wait.previous_s) == late_s


def test_replication_lag_is_unknown_if_hello_has_no_majority_write_time():
    """A mongos doesn't report that time, and neither do MongoDB-compatible servers."""
    for hello in ({"msg": "isdbgrid"}, {"lastWrite": {"lastWriteDate": datetime.now(UTC)}}):
        assert commit_point(hello, None, now=0) is None
        assert majority_wait(hello, None, now=0) is None


def _say(replica_set, address, hello):
    replica_set.succeeded(ServerHeartbeatSucceededEvent(0.0, Hello(hello), address))


def test_a_server_without_a_valid_replica_set_config_gets_a_suggested_fix():
    """If no reachable server belongs to a replica set, mnc suggests a command that fixes that.

    The command is `rs.initiate()` for a server that has had no replica set config since it started,
    and otherwise `rs.reconfig()`. Nothing is suggested while another server answers as a secondary.
    """
    found = ReplicaSet(restarted=None)
    assert found.why_no_primary() is None
    _say(found, _ADDRESS, {**_GHOST, "topologyVersion": {"counter": 0}})
    reason = found.why_no_primary()
    assert "rs.initiate()" in reason.remedy
    _say(found, _ADDRESS, {**_GHOST, "topologyVersion": {"counter": 1}})
    reason = found.why_no_primary()
    assert "rs.reconfig(" in reason.remedy
    other = ("other", 27017)
    _say(found, other, {"setName": "mnc", "secondary": True})
    assert found.why_no_primary() is None
    found.failed(ServerHeartbeatFailedEvent(0.0, OSError(), other))
    assert found.why_no_primary() == reason


def test_a_wrong_replica_set_name_is_reported_with_the_correct_name():
    """The error suggests the `replicaSet` option that MONGO_URI should have."""
    found = ReplicaSet(restarted=None)
    _say(found, _ADDRESS, {"setName": "mnc", "secondary": True})
    assert found.why_no_primary("mnc") is None
    reason = found.why_no_primary("shop")
    assert "replicaSet=mnc" in reason.remedy


_HERE, _THERE = ("db", 27017), ("db", 27018)


def _answer(address, process):
    hello = {} if process is None else {"topologyVersion": {"processId": process, "counter": 1}}
    return ServerHeartbeatSucceededEvent(0.01, Hello(hello), address)


@pytest.mark.parametrize(
    ("processes", "restarts"),
    [([1, 1, 1], 0), ([1, 2, 2], 1), ([1, 2, 1], 2), ([None, None], 0), ([None, 1], 0)],
    ids=["none", "one", "back", "not-said", "said-later"],
)
def test_a_changed_process_id_in_heartbeats_is_detected_as_a_server_restart(processes, restarts):
    """A failed heartbeat alone doesn't count as a restart."""
    noticed = []
    heartbeats = ReplicaSet(restarted=noticed.append)
    heartbeats.succeeded(_answer(_THERE, 9))
    for process in processes:
        heartbeats.succeeded(_answer(_HERE, process))
        heartbeats.failed(ServerHeartbeatFailedEvent(3.0, TimeoutError(), _HERE))
    assert noticed == [_HERE] * restarts
