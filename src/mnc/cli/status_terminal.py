"""Formats the answer of `/status` for a person: the collections and their problems come first."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from rich.console import Group, RenderableType
from rich.text import Text

from mnc.cli.console import text_table
from mnc.cli.status_lines import (
    COLLECTION_HEADER,
    Section,
    cluster_sections,
    collection_cells,
    instance_facts,
    stream_section,
    subjects_cell,
    warnings,
    without_home,
)
from mnc.formatting import format_names
from mnc.quoting import printable
from mnc.telemetry.status import ClusterStatus, CollectionStatus, Status

_PROBLEMS_SHOWN = 10

_ACTIVE_STATES = {"capturing", "copying", "rewinding"}

_STYLES = {
    "ready": "green",
    "capturing": "green",
    "leader": "green",
    "restarting": "yellow",
    "unknown": "yellow",
    "warning": "yellow",
    "not ready": "bold red",
    "stopped": "bold red",
    "stalled": "bold red",
    "waiting for NATS": "bold red",
    "error": "bold red",
}


def terminal_status(status: Status, *, shows_raft: bool = False) -> RenderableType:
    """Return tables of the collections, the problems, the streams and the instance.

    With `shows_raft`, Raft's state, the members and the assignment of collections follow.
    """
    collections = [*status["collections"], *status.get("other_collections", ())]
    collections.sort(key=lambda it: (it.get("reason") is None, it["collection"]))
    sections = [
        _collections(status, [*collections, *status.get("released_collections", ())]),
        Section("problems", ("", ""), list(_problems(status, collections))),
        _streams(status),
        Section("instance", ("", ""), list(_instance(status, shows_raft=shows_raft))),
    ]
    if shows_raft and (cluster := status.get("cluster")):
        # Mismatched instances are already listed among the problems.
        sections += cluster_sections({**cluster, "strangers": {}})
    parts = [part for section in sections if section.rows for part in _titled_table(section)]
    return Group(*parts[:-1])  # without the blank line after the last table


def _collections(status: Status, collections: Sequence[CollectionStatus]) -> Section:
    has_owners = status.get("cluster") is not None
    rows = []
    for collection in collections:
        name, state, *counts, lag = collection_cells(collection, status.get("database", ""))
        if blocked := _blocked_state(collection, is_nats_down=bool(status.get("nats_error"))):
            state, lag = blocked, "-" if lag == "caught up" else lag
        owner = [collection.get("owner", "this instance")] if has_owners else []
        rows.append([name, state, *counts, lag, *owner])
    header = (*COLLECTION_HEADER, "owner") if has_owners else COLLECTION_HEADER
    return Section("collections", header, rows)


def _streams(status: Status) -> Section:
    title, header, rows = stream_section(status)
    subjects = map(subjects_cell, status.get("streams", ()))
    with_subjects = [(*row, count) for row, count in zip(rows, subjects, strict=True)]
    return Section(title, (*header, "subjects"), with_subjects)


def _blocked_state(collection: CollectionStatus, *, is_nats_down: bool) -> str | None:
    """Return the state to show for a collection that is reading but can't publish, or None.

    `/status` says "capturing" for as long as the change stream is open, even during an outage.
    """
    if collection["state"] not in _ACTIVE_STATES:
        return None
    if is_nats_down:
        return "waiting for NATS"
    return None if collection.get("reason") is None else "stalled"


def _problems(status: Status, collections: Sequence[CollectionStatus]) -> Iterator[tuple[str, str]]:
    """Yield the severity and the text of each problem, errors first."""
    if nats_error := status.get("nats_error"):
        yield "error", f"NATS can't be reached: {nats_error}"
    yield from (("error", reason) for reason in status.get("reasons", ()))
    errors = list(_collection_errors(collections, home=status.get("database", "")))
    yield from (("error", error) for error in errors[:_PROBLEMS_SHOWN])
    if len(errors) > _PROBLEMS_SHOWN:
        yield "", f"and {len(errors) - _PROBLEMS_SHOWN:,} more; --json lists them all"
    yield from (("warning", warning) for warning in warnings(status, collections))
    if cluster := status.get("cluster"):
        yield from (("warning", warning) for warning in _cluster_warnings(cluster))


def _collection_errors(collections: Sequence[CollectionStatus], *, home: str) -> Iterator[str]:
    """Yield each error once, with the collections that it affects and its remedy."""
    affected = defaultdict[str, list[str]](list)
    for collection in collections:
        reason, name = collection.get("reason"), collection["collection"]
        if reason is None:
            continue
        # Group by `troubles[0]`: unlike `reason`, it omits varying details like the next retry.
        if troubles := collection.get("troubles"):
            text = "; ".join(filter(None, (troubles[0]["problem"], troubles[0]["remedy"])))
        else:
            text = reason.removeprefix(f"{name} ")
        affected[text].append(without_home(name, home))
    for text, names in affected.items():
        yield f"{format_names(names)}: {text}"


def _cluster_warnings(cluster: ClusterStatus) -> Iterator[str]:
    for member in cluster.get("members", ()):
        if since := member.get("silent_since"):
            yield f"instance {member['name'] or member['node']} has not responded since {since}"
    for sender, reason in cluster.get("strangers", {}).items():
        yield f"instance {sender} can't join the cluster: {reason}"


def _instance(status: Status, *, shows_raft: bool) -> Iterator[tuple[str, str]]:
    yield "status", "ready" if status["ready"] else "not ready"
    yield from instance_facts(status)
    cluster = status.get("cluster")
    if not shows_raft:
        if cluster is not None:
            yield "cluster", f"{_cluster_summary(cluster)}; --raft shows details"
    elif cluster is None:
        yield "cluster", "none: this is a single instance"


def _cluster_summary(cluster: ClusterStatus) -> str:
    if cluster["group"] is None:
        return "not formed yet"
    members, leader = cluster.get("members", ()), cluster.get("leader")
    names = {member["node"]: member["name"] for member in members}
    led = "no leader" if leader is None else f"leader {names.get(leader) or leader}"
    return f"{len(members)} member{'' if len(members) == 1 else 's'}, {led}"


def _titled_table(section: Section) -> Sequence[RenderableType]:
    """Return the title, the table and a blank line."""
    rows = [[Text(printable(cell), _STYLES.get(cell, "")) for cell in row] for row in section.rows]
    return Text(section.title.capitalize(), "bold"), text_table(section.header, rows), Text()
