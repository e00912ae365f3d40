"""What `mnc check` says about MongoDB, a function for each check. Pure.

Where an argument may be None, this user isn't allowed to know it.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from mnc.check.finding import Check, Finding
from mnc.config import SuspiciousEntry
from mnc.config.change_streams import ChangeStreamNeeds
from mnc.errors import Reason, SourceError, SourceLimitError
from mnc.formatting import (
    format_bytes,
    format_databases,
    format_duration,
    format_names,
    format_version,
)
from mnc.model import ClusterTime

_TESTED_VERSION = (6, 0)
"""The oldest version that the tests run on. The driver also supports 4.4."""

_TOKEN_ACTIONS = ("find", "insert", "update")
_UP = {"PRIMARY", "SECONDARY", "ARBITER"}
_WITH_DATA = {"PRIMARY", "SECONDARY"}

_MAJORITY_LAG_MAX_S = 15.0
"""An idle primary writes every ten seconds, so a working majority is never further behind."""

SHARDS_WAIT_MAX_S = 2.0
"""Events wait for less than this if every shard writes once a second."""

_OPLOG_MIN_S = 24 * 3600.0
"""Enough for an outage at night that someone repairs in the morning."""

_OPLOG_FULL = 0.9
"""Only when an oplog is nearly full does its window show how long entries stay."""

_CLOCK_MAX_S = 1.0
"""Beyond this, the measured lag depends more on the clocks than on the connector."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Oplog:
    """The first and the last entry of an oplog, and its size."""

    first: ClusterTime
    """That of the member whose oplog reaches back furthest."""
    last: ClusterTime
    used_bytes: int
    max_bytes: int


def version(number: Sequence[int] | None) -> Finding:
    """Judge the version of the server."""
    if number is None:
        return Check("MongoDB", "version").unknown("this user may not see it")
    found = format_version(tuple(number))
    if tuple(number) < _TESTED_VERSION:
        return Check("MongoDB", "version").warning(
            f"{found} is older than the versions that mnc is tested with",
            f"run MongoDB {format_version(_TESTED_VERSION)} or newer",
        )
    return Check("MongoDB", "version").ok(found)


def is_documentdb(hello: Mapping[str, Any]) -> bool:
    """Say whether `hello` was answered by the gateway of DocumentDB, on Azure or elsewhere.

    It poses as a mongos, and alone has the field `internal`.
    """
    return "internal" in hello


def topology(hello: Mapping[str, Any]) -> Finding:
    """Judge what kind of server has said `hello`."""
    judged = Check("MongoDB", "topology")
    if is_documentdb(hello):
        owner = "Azure " if "azuredocumentdb" in str(hello["internal"]) else ""
        fault = "which has no change streams"
        if "operationTime" in hello:
            fault = "whose change streams have no cluster times"
        return judged.problem(
            f"{owner}DocumentDB, {fault}",
            "use MongoDB: mnc reads change streams, and resumes them at a cluster time",
        )
    if hello.get("msg") == "isdbgrid":
        return judged.ok("a sharded cluster")
    if "setName" not in hello:
        return judged.problem(
            "a standalone server, which has no change streams",
            "make it a replica set, of which one member is enough: start mongod with "
            "--replSet, and call rs.initiate() in mongosh",
        )
    if not hello["isWritablePrimary"]:
        return judged.problem(
            f"a member of replica set {hello['setName']} that isn't its primary",
            "remove directConnection from MONGO_URI, or name the primary",
        )
    return judged.ok(f"the primary of replica set {hello['setName']}")


def majority(status: Mapping[str, Any] | None, lag_s: float | None) -> Finding:
    """Judge whether changes get to a majority of the replica set.

    `status` is as in `rs.status()`, and `lag_s` how old the newest write is that a majority has; 0
    if there are no later ones.
    """
    judged = Check("MongoDB", "majority")
    members = {it["name"]: it["stateStr"] for it in status["members"]} if status else {}
    needed = status["writeMajorityCount"] if status else 0
    down = sorted(name for name, state in members.items() if state not in _UP)
    with_data = sum(state in _WITH_DATA for state in members.values())
    if with_data < needed:
        return judged.problem(
            f"{needed} members have to confirm a write, but only {with_data} are up",
            f"start {', '.join(down)}; events wait until a majority has them",
        )
    if lag_s is not None and lag_s > _MAJORITY_LAG_MAX_S:
        return judged.problem(
            f"lacks the writes of the last {format_duration(lag_s)}",
            "find members that are down or behind with rs.status(); events wait until a "
            "majority has them",
        )
    if down:
        return judged.warning(
            f"is up, but {', '.join(down)} is not",
            "start it, because the next failure may stop all writes",
        )
    return judged.ok("has confirmed the last write")


def shards(wait_s: float | None) -> Finding:
    """Judge how long an event waits for the slowest shard; None if the time was too short."""
    judged = Check("MongoDB", "shards")
    if wait_s is None:
        return judged.unknown("nothing says how long events wait for them")
    if wait_s >= SHARDS_WAIT_MAX_S:
        return judged.warning(
            f"one writes rarely, so events wait for it, {format_duration(wait_s)} or longer",
            "start the mongods of all shards and of the config servers with --setParameter "
            "periodicNoopIntervalSecs=1",
        )
    return judged.ok(f"events wait {format_duration(wait_s)} for the slowest one")


def change_streams(
    errors: Mapping[str, SourceError],
    *,
    streams: ChangeStreamNeeds,
    databases: Sequence[str],
    address: str,
) -> Iterator[Finding]:
    """Judge why no change stream could be opened, by database or for ALL_DATABASES."""
    judged = Check("MongoDB", "change stream")
    needs = f"MongoDB reads its oplog once for each, and the settings need {streams.total}"
    if streams.at_most > streams.total:
        needs += f", and up to {streams.at_most} while collections are slow or catch up"
    databases_of: dict[tuple[str, str, bool], list[str]] = {}
    for database, error in errors.items():
        what = (error.message, error.remedy, isinstance(error, SourceLimitError))
        databases_of.setdefault(what, []).append(database)
    for (message, remedy, is_limit), names in databases_of.items():
        where = f"on {format_databases(names)}"
        if is_limit:
            # Only a warning: a running instance may use up the limit, and it continues.
            yield judged.warning(f"{where}: {message}; {needs}", remedy)
        else:
            yield judged.problem(f"{where}: {message}", remedy)
    if not databases_of:
        if ".mongodb.net" in address:
            needs += "; Atlas allows 5 on an M0, 10 on a Flex cluster, 100 on M10 and M20"
        yield judged.ok(f"can be opened on {format_databases(databases)}; {needs}")


def tokens(
    auth_info: Mapping[str, Any] | None, *, database: str, collection: str, has_globs: bool = False
) -> Finding:
    """Judge whether the user may write token documents; `auth_info` is as in `connectionStatus`."""
    judged = Check("MongoDB", "resume tokens")
    name = f"{database}.{collection}"
    if auth_info is None:
        return judged.unknown("MongoDB doesn't say what this user may write")
    granted = {
        action
        for each in auth_info["authenticatedUserPrivileges"]
        if "cluster" not in each["resource"]
        and each["resource"].get("db", "") in {"", database}
        and each["resource"].get("collection", "") in {"", collection}
        for action in each["actions"]
    }
    missing = [action for action in _TOKEN_ACTIONS if action not in granted]
    if missing and auth_info["authenticatedUsers"]:  # or everybody may do everything
        return judged.problem(
            f"the user in MONGO_URI lacks {' and '.join(missing)} on {name}",
            f"grant them, or the role readWrite on {database}; the collection is the one in "
            "MONGO_RESUME_TOKENS_COLLECTION",
        )
    if has_globs and "remove" not in granted and auth_info["authenticatedUsers"]:
        return judged.warning(
            f"the user in MONGO_URI lacks remove on {name}, so dropped collections aren't released",
            f"grant that action, or the role readWrite on {database}",
        )
    return judged.ok(f"{name} can be read and written")


def connector_conflict(conflict: Reason) -> Finding:
    """Report that two connectors affect each other through their checkpoint collection."""
    return Check("MongoDB", "resume tokens").problem(conflict.message, conflict.remedy)


def oplog(oplog: Oplog | None, *, is_sharded: bool = False) -> Finding:
    """Judge how long an outage may take."""
    judged = Check("MongoDB", "oplog")
    if is_sharded:
        return judged.unknown(
            "a mongos doesn't say how far those of the shards reach back",
            "to check them, run rs.printReplicationInfo() on each shard",
        )
    if oplog is None:
        return judged.unknown(
            "this user may not see how far it reaches back",
            "to check it, grant the user the role read on the database local",
        )
    window_s = oplog.last.seconds - oplog.first.seconds
    reaches = f"reaches back {format_duration(window_s)}"
    if oplog.used_bytes < _OPLOG_FULL * oplog.max_bytes:
        used, limit = format_bytes(oplog.used_bytes), format_bytes(oplog.max_bytes)
        return judged.ok(f"{reaches} and is not full yet: {used} of {limit}")
    if window_s < _OPLOG_MIN_S:
        return judged.warning(
            f"{reaches}: a longer outage of mnc or NATS loses events",
            "enlarge it with replSetResizeOplog (size or minRetentionHours)",
        )
    return judged.ok(reaches)


def databases(others: Sequence[str], missing: Collection[str], *, home: str) -> Finding:
    """Judge the databases beside `home` that entries name."""
    judged = Check("MongoDB", "other databases")
    absent = [name for name in others if name in missing]
    if absent:
        return judged.warning(
            f"{format_names(absent)}: doesn't exist yet",
            "in MONGO_WATCH_COLLECTIONS, the part before the first dot is a database; if "
            f"you mean a collection of {home} with a dot in its name, write "
            f"{home}.{absent[0]}.NAME",
        )
    return judged.ok(format_names(others))


def collections(
    watched: Sequence[str],
    kinds: Mapping[str, str] | None,
    *,
    databases: Sequence[str],
    suspicious: Sequence[SuspiciousEntry] = (),
) -> Finding:
    """Judge the watched collections.

    `kinds` has the type of each one that exists: `collection`, `view` or `timeseries`.
    """
    judged = Check("MongoDB", "collections")
    for entry in sorted(suspicious, key=lambda it: not it.is_sure):
        remedy = f"in {entry.setting}, {entry.remedy}"
        return judged.at("problem" if entry.is_sure else "warning", entry.problem, remedy)
    if kinds is None:
        return judged.unknown("this user may not list collections")
    others = [
        f"{name} is a {'time series' if kind == 'timeseries' else kind}"
        for name, kind in kinds.items()
        if kind != "collection"
    ]
    if others:
        return judged.problem(
            f"{format_names(others)}, and has no change events",
            "remove it from MONGO_WATCH_COLLECTIONS, and watch the collections behind it",
        )
    if not watched:
        return judged.ok(
            f"MONGO_WATCH_COLLECTIONS matches none in {format_databases(databases)} yet; new "
            "ones are watched from their first document on"
        )
    missing = [name for name in watched if name not in kinds]
    if missing:
        return judged.warning(
            f"not in {format_databases(databases)} yet: {format_names(missing)}",
            "if they should exist, check MONGO_WATCH_COLLECTIONS and the database in "
            "MONGO_URI; otherwise mnc watches them from their first document on",
        )
    return judged.ok(f"{format_names(watched)} in {format_databases(databases)}")


def images(wanting: Sequence[str], lacking: Sequence[str] | None) -> Finding:
    """Judge collections whose events should have images, and those of them that keep none."""
    judged = Check("MongoDB", "images")
    if lacking is None:
        return judged.unknown("this user may not see which collections keep them")
    if lacking:
        collection = lacking[0].split(".", 1)[-1]
        return judged.warning(
            f"{format_names(lacking)}: MongoDB stores none, but the settings want documents "
            "as they were before or after a change",
            "run, for each in its database: db.runCommand({collMod: "
            f"{json.dumps(collection, ensure_ascii=False)}, "
            "changeStreamPreAndPostImages: {enabled: true}})",
        )
    return judged.ok(f"{format_names(wanting)} keep them")


def clock(ahead_s: float, *, round_trip_s: float) -> Finding:
    """Judge how far the server's clock is ahead of this machine's."""
    # The server read its clock at any time during the round trip.
    off_s = max(abs(ahead_s) - round_trip_s / 2, 0)
    if off_s <= _CLOCK_MAX_S:
        return Check("MongoDB", "clock").ok("agrees with this machine's")
    direction = "ahead of" if ahead_s > 0 else "behind"
    return Check("MongoDB", "clock").warning(
        f"is {format_duration(off_s)} {direction} this machine's, so the measured lag is "
        "wrong by as much",
        "synchronize both clocks (NTP)",
    )
