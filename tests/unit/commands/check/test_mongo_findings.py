"""The findings of `mnc check` about MongoDB, and the number of change streams that mnc needs."""

from dataclasses import replace

import pytest
from pydantic import SecretStr

from mnc.commands.check import mongo_findings as findings
from mnc.config import Settings
from mnc.config.change_streams import CaptureOptions, ChangeStreamNeeds, change_stream_needs
from mnc.errors import Reason, SourceRefusedError, SourceUnavailableError
from mnc.model import ALL_DATABASES, ClusterTime

_NOW_S = 1_800_000_000
_PRIMARY = {"setName": "rs", "isWritablePrimary": True}
_OPLOG = findings.Oplog(
    first=ClusterTime(_NOW_S - 3600, 1), last=ClusterTime(_NOW_S, 1), used_bytes=900, max_bytes=1000
)
_WEEK = replace(_OPLOG, first=ClusterTime(_NOW_S - 7 * 86400, 1))
_BOTH = ["users", "movies"]


def _status(*states):
    members = [
        {"name": name, "stateStr": state} for name, state in zip("abc", states, strict=False)
    ]
    return {"members": members, "writeMajorityCount": 2}


def _opened(errors=(), *, databases=("shop",), address="db:27017"):
    streams = ChangeStreamNeeds(at_rest={CaptureOptions(): 1}, at_most=2)
    return [
        *findings.change_streams(
            dict(errors), streams=streams, databases=databases, address=address
        )
    ]


def _tokens(*actions, users=("mnc",), collection="tokens"):
    resource = {"db": "shop", "collection": collection}
    granted = [{"resource": resource, "actions": actions}]
    return {"authenticatedUsers": users, "authenticatedUserPrivileges": granted}


def _collections(watched=_BOTH, kinds=(), *, databases=("shop",)):
    return findings.collections(watched, dict(kinds), databases=databases)


def _of_tokens(info, **settings):
    return findings.checkpoints(info, database="shop", collection="tokens", **settings)


@pytest.mark.parametrize(
    ("finding", "level", "said"),
    [
        (findings.version((6, 0, 0)), "ok", "6.0.0"),
        (findings.version((5, 0, 26)), "problem", "5.0.26 isn't supported"),
        (findings.version(None), "unknown", "lacks the privilege"),
        (findings.topology(_PRIMARY), "ok", "the primary of replica set rs"),
        (findings.topology({"msg": "isdbgrid"}), "ok", "sharded"),
        (
            findings.topology({**_PRIMARY, "isWritablePrimary": False}),
            "problem",
            "directConnection",
        ),
        (findings.topology({}), "problem", "--replSet"),
        (
            findings.topology({"internal": {"kind": "azuredocumentdb"}, "operationTime": 1}),
            "problem",
            "Azure DocumentDB, whose change streams have no cluster times",
        ),
        (findings.shards(0.4), "ok", "400 ms"),
        (findings.shards(2.0), "warning", "2 s"),
        (findings.shards(None), "unknown", ""),
        (findings.connector_conflict(Reason("named cs", "rename it")), "problem", "named cs"),
        (findings.majority(_status("PRIMARY", "SECONDARY"), 0), "ok", "majority-committed"),
        (findings.majority(None, None), "ok", "majority-committed"),
        (findings.majority(_status("PRIMARY", "ARBITER"), 0), "problem", "only 1 are up"),
        (findings.majority(_status("PRIMARY", "SECONDARY", "(not healthy)"), 0), "warning", "c is"),
        (findings.majority(None, 10), "ok", ""),
        (findings.majority(None, 16), "problem", "16 s"),
        (_opened()[0], "ok", "need 1 of them, and up to 2"),
        (
            _opened(address="a.b.mongodb.net:27017")[0],
            "ok",
            "Atlas allows 5 change streams on an M0",
        ),
        (
            _opened(databases=["shop", ALL_DATABASES])[0],
            "ok",
            "on database shop and the whole deployment; each change stream scans the oplog",
        ),
        (_of_tokens(None), "unknown", "doesn't report"),
        (_of_tokens(_tokens("find", "insert", "update")), "ok", "shop.tokens"),
        (_of_tokens(_tokens("find", "insert", "update"), has_globs=True), "warning", "remove"),
        (_of_tokens(_tokens("find")), "problem", "insert and update on shop.tokens"),
        (_of_tokens(_tokens("find", "insert", "update", collection="x")), "problem", "lacks find"),
        (_of_tokens(_tokens(users=())), "ok", "can be read and written"),
        (findings.oplog(_WEEK), "ok", "7 days"),
        (findings.oplog(_OPLOG), "warning", "60 min"),
        (findings.oplog(replace(_OPLOG, used_bytes=899)), "ok", "not full"),
        (findings.oplog(None), "unknown", "`read` role"),
        (findings.oplog(None, is_sharded=True), "unknown", "on each shard"),
        (findings.databases(["crm"], [], home="shop"), "ok", "crm"),
        (findings.databases(["crm", "x"], ["x"], home="shop"), "warning", "shop.x.NAME"),
        (_collections(kinds=dict.fromkeys(_BOTH, "collection")), "ok", "users, movies in"),
        (findings.collections(_BOTH, None, databases=["shop"]), "unknown", ""),
        (_collections([]), "ok", "no collection in database shop yet"),
        (_collections(kinds={"users": "collection"}), "warning", "movies"),
        (_collections(kinds={"users": "view"}), "problem", "a view"),
        (_collections(kinds={"users": "timeseries"}), "problem", "users is a time series"),
        (
            _collections(["crm.leads"], databases=["shop", "crm"]),
            "warning",
            "not in databases shop, crm yet: crm.leads",
        ),
        (findings.clock(1.0, round_trip_s=0.002), "ok", ""),
        (findings.clock(3.0, round_trip_s=0.002), "warning", "3 s ahead"),
        (findings.clock(-3.0, round_trip_s=0.002), "warning", "3 s behind"),
        (findings.clock(3.0, round_trip_s=4.0), "ok", ""),
    ],
)
def test_each_mongodb_finding_has_the_expected_level_and_message(finding, level, said):
    """`mnc check` rates each fact about MongoDB, and gives a remedy for a warning or a problem."""
    assert finding.area == "MongoDB"
    assert finding.level == level
    assert said in f"{finding.found}; {finding.remedy}"
    assert bool(finding.remedy) == (level in {"warning", "problem"}) or level == "unknown"


def test_databases_with_the_same_change_stream_error_share_one_finding():
    """`mnc check` reports each distinct error once and lists the affected databases."""
    refused = SourceRefusedError("not yours", remedy="ask for it")
    errors = {"shop": refused, "crm": refused, "log": SourceUnavailableError("away")}
    assert [finding.found for finding in _opened(errors)] == [
        "on databases shop, crm: not yours",
        "on database log: away",
    ]


def _settings(*collections, **others):
    return Settings.model_validate(
        {
            "mongo_uri": SecretStr("mongodb://h/shop"),
            "mongo_watch_collections": collections,
            "nats_server_url": SecretStr("nats://h"),
            "nats_stream_name": "cs",
            "raft_cluster_size": 1,
            **others,
        }
    )


@pytest.mark.parametrize(
    ("collections", "found", "others", "at_rest", "at_most"),
    [
        (["users"], [], {}, 1, 1),
        (["users", "movies"], [], {}, 1, 2),
        ([f"c{number}" for number in range(9)], [], {}, 1, 4),
        (["users", "crm.users", "log.users"], [], {}, 3, 3),
        (["order_*"], [], {}, 2, 2),
        (["order_*", "crm.*"], ["order_1", "order_2", "crm.users"], {}, 4, 5),
        (["users", "crm.users", "log.*"], [], {}, 4, 4),
        (["t_*.users"], [], {}, 2, 2),
        (["t_*.users", "t_*.carts"], ["t_1.users", "t_2.users", "t_3.carts"], {}, 2, 4),
        (["users", "t_*.users"], ["t_1.users", "t_2.users"], {}, 3, 4),
        (["users", "movies"], [], {"raft_cluster_size": 3}, 2, 2),
        (["users", "movies"], [], {"raft_cluster_size": 3, "raft_assignment": "leader"}, 1, 2),
        ([f"c{number}" for number in range(99)], [], {"raft_cluster_size": 3}, 3, 12),
        (
            ["users", "movies"],
            [],
            {"collections": [{"match": ["users"], "mongo_full_document": "off"}]},
            2,
            2,
        ),
    ],
)
def test_the_number_of_change_streams_is_estimated_from_the_settings(
    *, collections, found, others, at_rest, at_most
):
    """`mnc check` estimates the usual and the maximum number of change streams that mnc opens.

    An instance needs one per database and combination of capture settings, and globs need one more
    to find new collections. The maximum allows for slow collections that move to separate change
    streams.
    """
    settings = _settings(*collections, **others)
    needs = change_stream_needs(
        settings, [*settings.selections.names, *map(settings.namespace_of, found)]
    )
    assert (needs.total, needs.at_most) == (at_rest, at_most)


def test_change_streams_are_counted_for_globs_that_match_no_collection_yet():
    """`mnc check` lists the change streams that mnc will need, in order to try opening them.

    Here `log_*` has its own capture settings and so needs its own change stream, which is listed
    although no `log_*` collection exists yet.
    """
    section = {"match": ["log_*"], "mongo_full_document": "off"}
    settings = _settings("*", collections=[section])
    needs = change_stream_needs(settings, [settings.namespace_of("users")])
    assert set(needs.at_rest) == {
        CaptureOptions(),
        CaptureOptions(full_document="off"),
        CaptureOptions(database="shop", full_document="off"),
    }
