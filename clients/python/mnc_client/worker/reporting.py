"""Store a replica's report in its consumers. While all is well, this makes no request."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from ..session import Session
from .consumer import ConsumerState
from .report import NOTE, View

if TYPE_CHECKING:
    from .replica import Replica


async def keep_reporting(replica: Replica) -> None:
    """Pause after each write, because it goes through the Raft log of a NATS cluster."""
    report = replica.report
    while True:
        await asyncio.sleep(report.interval_s)
        for number, partition in enumerate(replica.partitions):
            if report.is_due(_view(replica, number, partition.state), time.monotonic()):
                with suppress(Exception):  # the note is optional
                    await replica.group.retry(partial(_write, replica, number))
                await asyncio.sleep(report.interval_s / 10)


async def leave_report(
    replica: Replica, number: int, state: ConsumerState, session: Session
) -> None:
    """Write a partition's last note, at a shutdown."""
    replica.report.renew(number)
    if replica.report.is_due(_view(replica, number, state), time.monotonic()):
        await _write(replica, number, session)


async def _write(replica: Replica, number: int, session: Session) -> None:
    def text(state: ConsumerState) -> str:
        return replica.report.take_note(_view(replica, number, state), time.monotonic())

    await replica.group.consumers[number].note(session, NOTE, text)


def _view(replica: Replica, number: int, state: ConsumerState) -> View:
    window, attempts = replica.partitions[number].window, replica.partitions[number].attempts
    slow = (it.batch for it in attempts.slow_calls(replica.report.slow_s) if not it.is_at_barrier)
    return View(
        partition=number,
        note=state.metadata.get(NOTE, ""),
        server_time=state.server_time,
        deliveries=state.consumer_seq,
        floor_seq=state.acknowledged_seq,
        unacknowledged=state.unacknowledged,
        pin=state.pin,
        own_delivery=window.consumer_seq,
        own_pin=window.pin,
        held=window.entries if window.mode == "complete" else None,
        slow=next(((it[0].delivery.seq, len(it)) for it in slow), None),
    )
