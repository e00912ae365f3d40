"""What `mnc check` says about NATS and a stream, a function for each check. Pure.

A stream's `config` is as in STREAM.INFO. Where an argument may be None, the server doesn't say it.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, assert_never

from mnc.check.finding import Check, Finding, Level
from mnc.config import OversizePolicy
from mnc.errors import SinkError
from mnc.formatting import format_bytes, format_duration, format_names, format_version
from mnc.nats import stream_config, stream_usage
from mnc.nats.account import Account, NewStream, Quota, shortages
from mnc.nats.retention import Difference, retention_in
from mnc.nats.stream_config import RECOMMENDED_NATS, SAFE_COPIES, keep_all_events, more_consumers
from mnc.quoting import shell_word
from mnc.telemetry.status import StreamStatus

Config = Mapping[str, Any]

_EVENT_MAX_BYTES = 16 * 1024 * 1024
"""The largest event that MongoDB can return. As JSON it may be larger or smaller."""

_AGE_MIN_S = 24 * 3600.0
"""Consumers that are down for a night should still find all events."""

_NS = 1_000_000_000

_REMOVALS = {
    "workqueue": "; a message leaves once a consumer has acknowledged it (retention workqueue)",
    "interest": "; a message leaves once all consumers have acknowledged it (retention interest)",
}
"""Why else messages leave the stream, by its retention."""


def problem(check: str, error: SinkError) -> Finding:
    """Return an error as a finding."""
    return Check("NATS", check).problem(error.message, error.remedy)


def version(number: tuple[int, ...]) -> Finding:
    """Judge the version of the connected server."""
    better = f"; {format_version(RECOMMENDED_NATS)} or newer is recommended"
    found = format_version(number) + (better if number < RECOMMENDED_NATS else "")
    return Check("NATS", "version").ok(found)


def permissions(
    denied: Collection[str] | None, denied_for_payloads: Collection[str] | None = ()
) -> Finding:
    """Judge the subjects that the user may not publish to, but `mnc` or large payloads need."""
    judged = Check("NATS", "permissions")
    remedy = "permit them to this user in nats-server's configuration"
    if denied is None:
        return judged.unknown("the server doesn't show them")
    if denied:
        return judged.problem(f"this user may not publish to {format_names(tuple(denied))}", remedy)
    if denied_for_payloads:
        return judged.warning(
            "large payloads can't be stored in the object store, because this user may not "
            f"publish to {format_names(tuple(denied_for_payloads))}",
            f"{remedy}, or set NATS_OVERSIZE to another policy",
        )
    return judged.ok("this user may publish to all subjects that mnc needs")


def jetstream(quota: Quota | None) -> Finding:
    """Say how much of its storage limit the account uses, if that is known."""
    answer = Check("NATS", "JetStream").ok
    if quota is None:
        return answer("answers")
    stored = format_bytes(quota.stored_bytes)
    if quota.max_bytes is None:
        return answer(f"stores {stored} for {quota.name}")
    limit = format_bytes(quota.max_bytes)
    return answer(f"stores {stored} of {limit} for {quota.name}; mnc waits when it is full")


def publishing(
    without_batches: SinkError | None, *, require_fencing: bool = False, moved_to: str = ""
) -> Finding:
    """Judge why events aren't published in atomic batches, if they aren't.

    `moved_to` is where the stream's subject_transform moves events to.
    """
    judged = Check("NATS", "publishing")
    if without_batches is None:
        return judged.ok("in atomic batches")
    reason, remedy = without_batches.message, without_batches.remedy
    if require_fencing:
        reason += ", and NATS_REQUIRE_FENCING is true"
    elif moved_to:
        reason += ", and the stream's subject_transform needs atomic batches"
    else:
        return judged.warning(
            f"{reason}, so mnc serve publishes without atomic batches; /status shows which "
            "guarantees that costs",
            remedy,
        )
    return judged.problem(reason, remedy)


def stream(
    name: str, info: Config | None, stored: Sequence[str], *, flags: Sequence[str], may_add: bool
) -> Finding:
    """Judge whether a stream is usable, which needs the `stored` subjects and the `flags`.

    `info` is the answer to STREAM.INFO, or None if the stream doesn't exist.
    """
    judged = Check("NATS", "stream")
    if info is None:
        return judged.ok(f"{name} doesn't exist yet; mnc serve will create it")
    config = info["config"]
    if obstacle := stream_config.obstacle(config):
        return judged.problem(f"{name} {obstacle[0]}", obstacle[1])
    amended = stream_config.amended_config(config, stored, flags=flags) or config
    if intrusion := stream_config.intrusion(config, amended):
        return judged.warning(f"{name} {intrusion[0]}", intrusion[1])
    lacks = stream_config.lacking(config, stored, flags=flags) if may_add else ()
    adds = f"; if it is allowed to, mnc serve will add {', '.join(lacks)}" if lacks else ""
    return judged.ok(f"{name} has {info['state']['messages']} messages{adds}")


def subjects(
    subjects: Sequence[str], overlapping: Collection[str] | None, *, moved_to: str = ""
) -> Finding:
    """Judge whether other streams have the `subjects`, too."""
    judged = Check("NATS", "subjects")
    shown = ", ".join(subjects)
    if overlapping is None:
        return judged.unknown("this user may not see which streams have them")
    if overlapping:
        return judged.problem(
            f"{shown} overlap with those of stream {', '.join(sorted(overlapping))}",
            "remove them from that stream, or set NATS_STREAM_NAME to another name",
        )
    return judged.ok(f"{shown}; consumers find events at {moved_to}" if moved_to else shown)


def copies(name: str, copies: Mapping[str, bool]) -> Iterator[Finding]:
    """Judge the streams that copy a stream, and whether they also copy its markers."""
    judged = Check("NATS", "copies")
    collecting = [copy for copy, collects in copies.items() if collects]
    if collecting:
        since = format_version(SAFE_COPIES)
        yield judged.warning(
            f"{', '.join(collecting)} also copies position markers: they pile up there, and "
            f"before nats-server {since} the first one stops the copying",
            f"create it with the filter subject {name}.>",
        )
    elif copies:
        yield judged.ok(", ".join(copies))


def replicas(config: Config, *, exists: bool, is_clustered: bool | None) -> Finding:
    """Judge how many servers have the stream, or will have it.

    `is_clustered` is None if JetStream may be behind the connected server, as with a leaf node.
    """
    judged, count = Check("NATS", "replicas"), config["num_replicas"]
    if count > 1 and not exists and is_clustered is False:
        return judged.problem(
            f"NATS_STREAM_REPLICAS is {count}, but this NATS server is not part of a cluster",
            "set NATS_STREAM_REPLICAS to 1, or connect to a NATS cluster",
        )
    if count > 1 or not is_clustered:
        has_servers = exists or count == 1
        return judged.ok(str(count) if has_servers else f"{count}, if the cluster has the servers")
    return judged.warning(
        f"the stream {'is' if exists else 'will be'} on one server of the cluster; while that "
        "server is down, nothing can be stored",
        _set_or_run(config, "NATS_STREAM_REPLICAS=3", "--replicas=3"),
    )


def storage(config: Config, *, has_full_disk: bool = False) -> Finding:
    """Judge where messages are, and whether the server's disk has room for a batch."""
    judged = Check("NATS", "storage")
    if config["storage"] == "memory":
        return judged.warning(
            "memory: a restart of the server loses the events",
            "create a stream with file storage; this one can't be changed",
        )
    if has_full_disk:
        return judged.problem(
            "file: nats-server can't write to its disk",
            "make room on the disk, then restart nats-server: until then it stores nothing",
        )
    return judged.ok(config["storage"])


def limits(config: Config, *, consumers: int = 0) -> Finding:
    """Judge which messages leave the stream, or are refused."""
    judged, name = Check("NATS", "limits"), config["name"]
    of_subject, retention = _limit(config["max_msgs_per_subject"]), config["retention"]
    if config.get("discard_new_per_subject"):
        return judged.problem(
            "it refuses further events for a document and operation once it has "
            f"{of_subject} (discard_new_per_subject), and the collection then stops",
            f"run: {keep_all_events(name)}",
        )
    if retention == "interest" and not consumers:
        return judged.warning(
            "it has no consumers, so it drops every event (retention interest)",
            f"create the consumers, or run: nats stream edit {shell_word(name)} --retention limits",
        )
    if of_subject:
        return judged.warning(
            f"it only keeps the last {of_subject} events for each document and operation",
            f"if consumers need all of them, run: {keep_all_events(name)}",
        )
    messages, size = _limit(config["max_msgs"]), _limit(config["max_bytes"])
    sizes = [f"{messages} messages"] if messages else []
    sizes += [format_bytes(size)] if size else []
    if sizes and config["discard"] == "old":
        return judged.warning(
            f"beyond {' or '.join(sizes)} it drops the oldest events (discard old)",
            f"run: nats stream edit {shell_word(name)} --discard new; "
            "mnc then waits when it is full",
        )
    return _expiry(judged, config, sizes)


def _expiry(judged: Check, config: Config, sizes: Sequence[str]) -> Finding:
    """Judge how long a stream keeps events, which rejects new ones at these `sizes`."""
    age_s, retention = _limit(config["max_age"]) / _NS, config["retention"]
    if 0 < age_s < _AGE_MIN_S:
        return judged.warning(
            f"it drops events after {format_duration(age_s)}",
            "if consumers may be down for longer, "
            + _set_or_run(config, "NATS_STREAM_MAX_AGE=7d", "--max-age=7d"),
        )
    if not (sizes or age_s or retention in _REMOVALS):
        return judged.warning(
            "it has no limit of age or size, so it grows until the disk is full",
            _set_or_run(config, "NATS_STREAM_MAX_AGE=7d", "--max-age=7d"),
        )
    full = f"when it has {' or '.join(sizes)}, mnc waits" if sizes else "it has no size limit"
    age = f"; it drops events after {format_duration(age_s)}" if age_s else ""
    return judged.ok(f"{full}{age}{_REMOVALS.get(retention, '')}")


def consumers(name: str, consumers: int, *, limit: int) -> Iterator[Finding]:
    """Judge how many consumers the stream may have; 0 means no limit."""
    if not limit:
        return
    judged = Check("NATS", "consumers")
    found = f"the stream has {consumers} of the {limit} that it may have"
    if consumers < limit:
        yield judged.ok(found)
    else:
        yield judged.warning(
            f"{found}, and mnc needs one to keep key-value buckets or to show events",
            more_consumers(name),
        )


def window(config: Config) -> Finding:
    """Say for how long the stream remembers message ids."""
    window = format_duration(config.get("duplicate_window", 0) / _NS)
    return Check("NATS", "duplicate window").ok(window)


def message_size(config: Config, oversize: OversizePolicy) -> Finding:
    """Judge the size that the stream allows, under the policy for larger events."""
    limit, judged = _limit(config["max_msg_size"]), Check("NATS", "message size")
    if not limit:
        return judged.ok("not limited")
    if limit >= _EVENT_MAX_BYTES:
        return judged.ok(format_bytes(limit))
    cure = f"run: nats stream edit {shell_word(config['name'])} --max-msg-size=-1"
    return _small_limit(judged, limit, oversize, cure=cure)


def max_payload(limit: int, oversize: OversizePolicy) -> Finding:
    """Judge the size that the server allows, under the policy for larger events."""
    judged = Check("NATS", "max_payload")
    if limit > _EVENT_MAX_BYTES:
        return judged.ok(format_bytes(limit))
    cure = "set max_payload: 64MB in nats-server's configuration"
    return _small_limit(judged, limit, oversize, cure=cure)


def _small_limit(judged: Check, limit: int, oversize: OversizePolicy, *, cure: str) -> Finding:
    """Judge a limit that is smaller than the largest event, under the policy for such events."""
    larger = (
        f"{format_bytes(limit)}: a larger event (the maximum is {format_bytes(_EVENT_MAX_BYTES)})"
    )
    otherwise = f"if you have such documents, set NATS_OVERSIZE=objectstore, or {cure}"
    match oversize:
        case "objectstore":
            return judged.ok(f"{larger} has its payload in the object store")
        case "deadletter":
            return judged.warning(f"{larger} becomes a dead letter", otherwise)
        case "stop":
            return judged.warning(
                f"{larger} stops its collection until you raise the limit", otherwise
            )
        case _:
            assert_never(oversize)


def payload_limits(events: Config, payloads: Config, *, has_keys: bool) -> Iterator[Finding]:
    """Judge the limits of the payload bucket against those of its stream.

    If the stream `has_keys` in key-value buckets, payloads must outlive their events.
    """
    judged, name = Check("NATS", "payload bucket"), payloads["name"]
    stream, bucket = retention_in(events), retention_in(payloads)
    edit = f"nats stream edit {shell_word(name)}"
    if bucket.max_age_s and not 0 < (stream.max_age_s or 0) <= bucket.max_age_s:
        yield judged.warning(
            f"{name} drops large payloads after {format_duration(bucket.max_age_s)}, before their "
            "events expire",
            f"set NATS_STREAM_MAX_AGE, or run: {edit} --max-age={stream.max_age_s:d}s",
        )
    elif stream.max_bytes and not (bucket.max_bytes or bucket.max_age_s or has_keys):
        yield judged.warning(
            f"{name} has no limit, and doesn't count towards the size limit of its stream",
            f"set NATS_STREAM_MAX_BYTES, or run: {edit} --max-bytes={stream.max_bytes:d}",
        )


def retention_differences(differences: Sequence[Difference]) -> Iterator[Finding]:
    """Report the settings whose values a stream or a bucket doesn't have."""
    judged = Check("NATS", "retention")
    for each in differences:
        if each.obstacle is not None:
            reason = each.because(each.obstacle.message, each.obstacle.remedy)
            yield judged.warning(reason.message, reason.remedy)
        else:
            yield judged.warning(str(each), "mnc serve applies the setting when it starts")


def usage(usage: StreamStatus) -> Finding:
    """Judge how much the stream holds, and when it will be full."""
    judged = Check("NATS", "usage")
    warning = stream_usage.filling_up(usage)
    found = stream_usage.describe(usage)
    return judged.ok(found) if warning is None else judged.warning(found, warning.remedy)


def account(
    account: Account,
    *,
    existing: Sequence[Config],
    needed: Sequence[NewStream],
    optional: Sequence[NewStream],
) -> Iterator[Finding]:
    """Yield the reasons for which the account will reject streams, or changes to `existing` ones.

    Nothing works without the `needed` streams. The `optional` ones are created when first used.
    """
    for config in existing:
        quota = Quota.of(account, config["num_replicas"])
        if quota and quota.limits.get("max_bytes_required") and not _limit(config["max_bytes"]):
            yield Check("NATS", "stream size").warning(
                f"the account requires max_bytes, but {config['name']} has none",
                _set_or_run(config, "NATS_STREAM_MAX_BYTES=10GiB", "--max-bytes=10GiB"),
            )
    at_start = {each.check for each in shortages(account, needed)}
    for check, reason in shortages(account, [*needed, *optional]):
        level: Level = "problem" if check in at_start else "warning"
        yield Check("NATS", check).at(level, reason.message, reason.remedy)


def _set_or_run(config: Config, setting: str, option: str) -> str:
    """Return how to change a stream: by a setting if `mnc` created it, and else by a command."""
    if stream_config.is_created_by_mnc(config):
        return f"set {setting}"
    return f"run: nats stream edit {shell_word(config['name'])} {shell_word(option)}"


def _limit(value: int) -> int:
    """Return a stream's limit, or 0 if there is none, which JetStream writes as 0 or -1."""
    return max(value, 0)
