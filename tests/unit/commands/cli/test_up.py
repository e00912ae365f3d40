"""The output of `mnc up` on a terminal and in a pipe."""

import io
import os
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path

import pytest
from rich.console import Console

from mnc.commands.cli.async_output import Output
from mnc.commands.cli.event_format import event_table
from mnc.commands.cli.up_view import addresses_of, dashboard, show_dashboard
from mnc.config import load_settings
from mnc.model import StreamSeq
from mnc.nats.read.event_parsing import ShownEvent

NOON = datetime(2026, 5, 4, 12, tzinfo=UTC)
SETTINGS = load_settings({"MONGO_URI": "mongodb://127.0.0.1/mnc", "MONGO_WATCH_COLLECTIONS": "a"})
ADDRESSES = addresses_of(SETTINGS, 3000, Path("/data/.mnc"))


def test_the_web_ui_link_carries_the_admin_token_in_its_fragment():
    """Browsers don't send the URL fragment, so the token appears in no server log."""
    pages = [addresses_of(SETTINGS, 3000, Path(), it).by_name["HTTP"] for it in ("", "it")]
    assert pages == [f"http://127.0.0.1:3000/{it} in a browser" for it in ("", "#it")]


def event(number, operation="insert", *, document_id="", at_s=None):
    return ShownEvent(
        subject=f"cs.users.{operation}.{number}",
        stream_seq=StreamSeq(number),
        stored_at_s=NOON.timestamp() if at_s is None else at_s,
        collection="users",
        operation=operation,
        document_id=document_id or f"id-{number}",
        dead_letter=None,
        lag_s=0.012,
        payload=b"{}",
    )


def rendered(view, *, width=100):
    """Return what a terminal without colours would show."""
    console = Console(file=io.StringIO(), width=width, color_system=None)
    with console.capture() as captured:
        console.print(view)
    return captured.get().splitlines()


def test_the_dashboard_shows_the_newest_events():
    """The terminal view of `mnc up` lists the events that fit on screen, but counts all events."""
    events = [*(event(number) for number in range(1000)), event(1000, "delete")]
    counts = Counter(it.operation for it in events)
    lines = rendered(dashboard(ADDRESSES, counts, events, notice="", height=30, today=NOON))
    assert len(lines) <= 30
    assert any("1,001 events" in line and "delete 1" in line for line in lines)
    rows = [line for line in lines if "id-" in line]
    assert "id-1000" in rows[-1]
    assert f"id-{1001 - len(rows)}" in rows[0]
    small = rendered(dashboard(ADDRESSES, counts, events, notice="", height=5, today=NOON))
    assert sum("id-" in line for line in small) == 3


def test_each_event_takes_one_line_of_the_table():
    """Long document ids are truncated, so that the columns stay aligned."""
    table = event_table([event(1, document_id="[red]" + "x" * 300), event(2, at_s=0)], today=NOON)
    lines = rendered(table, width=80)
    assert len(lines) == 2
    assert "[red]xxx" in lines[0]
    assert lines[0].startswith("12:00:00.000")
    assert lines[1].startswith("1970-01-01")
    assert lines[0].rstrip().endswith("12 ms")


def drained(reader, writer):
    os.close(writer)
    with os.fdopen(reader, encoding="utf-8") as pipe:
        return pipe.read()


async def test_the_live_view_is_not_redrawn_for_every_event():
    """Redraws are throttled during a burst, and a final redraw shows the complete count."""
    reader, writer = os.pipe()
    batches = [[], *([event(number)] for number in range(6))]

    async def read(_):
        return batches.pop()

    with pytest.raises(IndexError):
        await show_dashboard(Output(writer), ADDRESSES, read)
    drawn = drained(reader, writer)
    assert "6 events" in drawn
    assert drawn.count("MongoDB -> JetStream") < 6
