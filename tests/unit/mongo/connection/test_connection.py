"""The connection to MongoDB, and what its members say every second."""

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


async def test_hosts_are_looked_up_until_dns_knows_them(monkeypatch):
    """Each call asks DNS again until it answers, and the start doesn't need it."""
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


def test_members_may_be_found_while_connections_are_renewed(monkeypatch):
    """Those of a new member are new, too."""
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
    """Without the compressor, mnc only needs more bandwidth, so the setting isn't wrong."""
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
def test_options_of_the_uri_win_except_for_socket_timeouts(options, name, value):
    """A socket timeout would interrupt a long search through the oplog."""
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
def test_options_for_applications_are_ignored(options):
    """Mnc asks for majorities itself, and has a connection for each change stream."""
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
def test_a_read_preference_that_cannot_be_followed_is_a_wrong_setting(options, said):
    """Otherwise, the primary would be read, or none, and nobody would know why."""
    with pytest.raises(ConfigError, match=said):
        MongoConnection(f"mongodb://h/shop?{options}", app_name="test")


def test_all_calls_go_to_the_same_mongos():
    """If it is no longer available, they go to another one."""
    choose = MongoConnection("mongodb://a,b/shop", app_name="test").client.options.server_selector
    a, b, c = (ServerDescription((name, 27017)) for name in "abc")
    assert choose([c, a, b]) == choose([b, c, a]) == [a]
    assert choose([c, b]) == [b]
    assert choose([]) == []


_ADDRESS = ("db", 27017)
_GHOST = {"isreplicaset": True, "info": "Does not have a valid replica set config"}


def _hello(now, last, majority):
    """Return what a primary says whose last write, and the majority's, are of these seconds."""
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
def test_a_majority_is_stuck_if_it_gets_no_later_write(writes, stuck_s):
    """One that is slow, or has nothing to get, isn't. The primary is asked every second."""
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
def test_a_slow_majority_is_told_by_how_long_it_needs(writes, late_s):
    """The age of what it has says nothing, because the primary may not have written since."""
    wait = None
    for now, (last, majority) in enumerate(writes, 1000):
        wait = majority_wait(_hello(now, last, majority), wait, now=now)
    assert max(wait.waited_s, wait.previous_s) == late_s


def test_a_server_that_says_nothing_of_a_majority_is_not_judged():
    """A mongos doesn't, nor do servers that only speak MongoDB's protocol."""
    for hello in ({"msg": "isdbgrid"}, {"lastWrite": {"lastWriteDate": datetime.now(UTC)}}):
        assert commit_point(hello, None, now=0) is None
        assert majority_wait(hello, None, now=0) is None


def _say(replica_set, address, hello):
    replica_set.succeeded(ServerHeartbeatSucceededEvent(0.0, Hello(hello), address))


def test_a_server_that_is_no_member_is_told_apart():
    """That counts only while no other server of the set answers."""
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


def test_a_member_of_another_set_is_named():
    """With the name of its set, which is what MONGO_URI should say."""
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
def test_another_process_is_a_restart(processes, restarts):
    """Being out of reach for a while isn't one."""
    noticed = []
    heartbeats = ReplicaSet(restarted=noticed.append)
    heartbeats.succeeded(_answer(_THERE, 9))
    for process in processes:
        heartbeats.succeeded(_answer(_HERE, process))
        heartbeats.failed(ServerHeartbeatFailedEvent(3.0, TimeoutError(), _HERE))
    assert noticed == [_HERE] * restarts
