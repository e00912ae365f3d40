"""`mnc check`: test the settings with both servers, and suggest remedies."""

import os
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from itertools import groupby
from operator import attrgetter

import click
import trio
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from mnc.check.cluster import check_instances
from mnc.cli.command_settings import SETTINGS_HELP, command_settings, hidden_fields
from mnc.cli.console import EscapingConsole
from mnc.cli.options import timeout_option
from mnc.cli.output import print_json, print_row
from mnc.cluster.messages import Stamp, scope
from mnc.config import Settings, find_setting_warnings, settings_in_force
from mnc.errors import CheckpointError, MncError, Recovery, SinkError, SinkRefusedError, SourceError
from mnc.finding import Check, Finding, Level, format_databases, format_duration, format_names
from mnc.json_text import to_indented_json
from mnc.model import ClusterTime, Namespace
from mnc.mongo.connection import MongoConnection
from mnc.mongo.discovery import existing_collections, find_absent_fields
from mnc.mongo.inspect import KnownPositions, check_mongo
from mnc.nats.inspect import Markers, check_nats
from mnc.nats.session import NatsSession
from mnc.position.model import StreamPosition
from mnc.position.resume import resume_from
from mnc.position.start import check_database
from mnc.quoting import collection_argument, printable


@click.command(epilog=SETTINGS_HELP)
@timeout_option("How long each server may take to answer.")
@click.option("--json", "as_json", is_flag=True, help="Print one object of JSON.")
def check(timeout_s: float, *, as_json: bool) -> int:
    """Test the settings with both servers, and suggest remedies.

    The command changes nothing on MongoDB and NATS. On a terminal it prints a table. Elsewhere it
    prints a line for each finding, separated by tabs: its level (ok, unknown, warning or problem),
    its area, the check, what was found, and the remedy.

    The exit code is 1 if a problem keeps `mnc serve` from working, and 2 if a setting is wrong.
    """
    settings = command_settings()
    findings = [*_settings_findings(settings), *trio.run(_ask_servers, settings, timeout_s)]
    if as_json:
        print_json(to_indented_json({"findings": [asdict(finding) for finding in findings]}))
    elif sys.stdout.isatty():
        EscapingConsole().print(terminal_report(findings))
    else:
        for it in findings:
            print_row((it.level, it.area, it.check, it.found, *filter(None, [it.remedy])))
    return 1 if any(finding.level == "problem" for finding in findings) else 0


async def _ask_servers(settings: Settings, timeout_s: float) -> list[Finding]:
    """Ask both servers at the same time. Raises ConfigError."""
    deadline = trio.current_time() + timeout_s
    mongo = MongoConnection.of(settings, app_name="mnc check")
    session = NatsSession(settings.nats_servers, name="mnc check", security=settings)
    watched: Sequence[str] = settings.selections.names
    positions, markers = KnownPositions(), None
    found = dict[str, Iterable[Finding]]()

    async def ask_mongo() -> None:
        nonlocal positions
        left_s = max(deadline - trio.current_time(), 1.0)  # listing may have used up the time-out
        found["mongo"], positions = await check_mongo(mongo, settings, watched, timeout_s=left_s)

    async def ask_nats() -> None:
        nonlocal markers
        found["nats"], markers = await check_nats(session, settings, watched, timeout_s=timeout_s)

    async def find_absent() -> None:
        with suppress(SourceError), trio.move_on_after(timeout_s):  # `ask_mongo` reports errors
            found["hidden"] = await find_absent_fields(mongo, hidden_fields(settings, watched))

    async def listen() -> None:
        """Judge how many instances of the cluster run."""
        with trio.move_on_at(deadline) as connecting:
            await session.wait_connected()
        if not connecting.cancelled_caught:
            names = scope(database=settings.mongo_database, stream=settings.nats_stream_name)
            stamp = Stamp(size=settings.raft_cluster_size, scope=names)
            cluster = settings.raft_cluster_name
            found["instances"] = [await check_instances(session, cluster=cluster, stamp=stamp)]

    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        async with trio.open_nursery() as asking:
            if settings.raft_cluster_size > 1:
                asking.start_soon(listen)
            with trio.move_on_after(timeout_s), suppress(SourceError):  # `ask_mongo` reports it
                matches = await existing_collections(mongo, settings.selections)
                watched = list(dict.fromkeys([*watched, *matches]))
            asking.start_soon(ask_mongo)
            asking.start_soon(ask_nats)
            asking.start_soon(find_absent)
        nursery.cancel_scope.cancel()
    await mongo.close()
    if markers is not None:
        found["positions"] = position_findings(settings, watched, markers, positions)
    areas = ("instances", "mongo", "hidden", "positions", "nats")
    return [finding for area in areas for finding in found.get(area, ())]


_FUTURE_SLACK_S = 10
"""How far a position may be ahead of the cluster time. A token for "now" is one tick ahead."""

_positions = Check("MongoDB", "positions")


def position_findings(
    settings: Settings, watched: Sequence[str], markers: Markers, in_mongo: KnownPositions
) -> Iterator[Finding]:
    """Compare the positions of the `watched` collections with the oplog.

    Each collection is in one finding, unless MongoDB tells too little for any.
    """
    stored, now, oldest = in_mongo.stored, in_mongo.now, in_mongo.oldest
    if stored is None or now is None:
        return
    reached: dict[str, ClusterTime] = {}
    errors: dict[str, MncError] = {}
    foreign: dict[str, SinkRefusedError] = {}
    for name in watched:
        marker, document = markers.get(name), stored.get(name)
        if isinstance(marker, StreamPosition):
            try:
                check_database(marker, Namespace.of(name, home=settings.mongo_database))
            except SinkRefusedError as error:
                foreign[name] = error
                continue
        if isinstance(marker, SinkError):
            errors[name] = marker
        elif isinstance(document, CheckpointError):
            errors[name] = document
        elif checkpoint := resume_from(marker, document):
            reached[name] = checkpoint.position.token.cluster_time
    if errors:
        yield _unreadable(errors)
    yield from (_positions.problem(it.message, it.remedy) for it in foreign.values())
    ahead = [name for name, time in reached.items() if time.seconds > now.seconds + _FUTURE_SLACK_S]
    lost = [name for name, time in reached.items() if oldest is not None and time < oldest]
    gone, found = {*ahead, *lost}, {*reached, *errors, *foreign}
    known = [name for name in reached if name not in gone]
    if ahead:
        yield _positions.problem(
            f"the positions of {format_names(ahead)} are in the future of this MongoDB",
            "check that MONGO_URI names the cluster whose events are in NATS_STREAM_NAME",
        )
    if lost:
        yield _positions.problem(
            f"the oplog no longer reaches back to the positions of {format_names(lost)}",
            "check that MONGO_URI names the cluster whose events are in NATS_STREAM_NAME; "
            "if it does, events are lost, and MONGO_ON_HISTORY_LOST decides how to continue",
        )
    if known:
        example = next((it for it in known if settings.for_collection(it).takes_snapshots), None)
        age_s = max(now.seconds - min(reached[name].seconds for name in known), 0)
        yield _positions.ok(
            f"{format_names(known)}: the oldest is from {format_duration(age_s)} ago",
            f"MONGO_SNAPSHOT is for new collections; for {example}, "
            f"run mnc snapshot {collection_argument(example)}"
            if example
            else "",
        )
    if new := [name for name in watched if name not in found]:
        yield _positions.ok(f"{format_names(new)}: none yet; the first start stores one")


def _unreadable(errors: Mapping[str, MncError]) -> Finding:
    """Return one finding for all positions that can't be read, with the first reason."""
    (name, error), *more = errors.items()
    others = f", nor those of {len(more):,} more" if more else ""
    level: Level = "problem" if error.recovery is Recovery.WAIT else "unknown"
    found = f"the position of {name} can't be read{others}: {error.message}"
    return _positions.at(level, found, error.remedy)


_STYLES = {"ok": "green", "unknown": "cyan", "warning": "yellow", "problem": "bold red"}


def terminal_report(findings: Sequence[Finding]) -> RenderableType:
    """Return a table for each area, with each remedy below its finding."""
    tables = (_area_table(area, group) for area, group in groupby(findings, attrgetter("area")))
    return Group(*tables, Text(f"\n{_conclusion(findings)}", style="bold"))


def _conclusion(findings: Sequence[Finding]) -> str:
    """Return whether `mnc serve` can run, with the numbers of problems and warnings."""
    counts = Counter(finding.level for finding in findings)
    warnings = f"{counts['warning']} warning{'' if counts['warning'] == 1 else 's'}"
    if not counts["problem"]:
        return f"No problem and {warnings}: `mnc serve` can run with these settings."
    problems = f"{counts['problem']} problem{'' if counts['problem'] == 1 else 's'}"
    return f"{problems} and {warnings}: solve the problems before you run `mnc serve`."


def _area_table(area: str, findings: Iterable[Finding]) -> Table:
    table = Table.grid(padding=(0, 2, 0, 0))
    table.title, table.title_justify, table.title_style = area, "left", "bold"
    table.add_column(no_wrap=True, min_width=len("problem"))
    table.add_column(no_wrap=True, min_width=len("duplicate window"))
    table.add_column(overflow="fold")
    for finding in findings:
        # As Text, because rich would interpret markup in a string.
        found = Text(printable(finding.found))
        if finding.remedy:
            found.append(f"\n-> {printable(finding.remedy)}", style="italic")
        table.add_row(Text(finding.level, _STYLES[finding.level]), Text(finding.check), found)
    return table


def _settings_findings(settings: Settings) -> Iterator[Finding]:
    """Summarize what is watched, and warn about what may be a mistake."""
    asked_for = (
        f"{', '.join(settings.mongo_watch_operations)} of "
        f"{format_names(settings.mongo_watch_collections)} in "
        f"{format_databases(tuple(settings.selections.databases))}, "
        f"into stream{'s' if len(settings.streams) > 1 else ''} {format_names(settings.streams)}"
    )
    remedy = ""
    if "drop" not in settings.mongo_watch_operations:
        remedy = (
            "if consumers keep copies of collections, add drop,rename,dropDatabase to "
            "MONGO_WATCH_OPERATIONS, so that they learn about dropped and renamed ones"
        )
    yield Check("settings", "watched").ok(asked_for, remedy)
    if from_context := [it for it in settings_in_force(os.environ) if it.source == "NATS context"]:
        names = format_names([it.name for it in from_context])
        yield Check("settings", "context").ok(f"{names} from {from_context[0].path}")
    for warning in find_setting_warnings(os.environ, settings):
        yield Check("settings", warning.kind).warning(warning.problem, warning.remedy)
