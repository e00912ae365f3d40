"""Runs the connector of `mnc up`, and with `--for-tests` answers the requests of a test kit.

A request is a line of JSON on standard input: `{"do": "wait", "workers": [], "timeout_s": 30}`, or
`{"do": "reset"}`. `workers` may be null, for all. Each request gets one line in reply, in order:
`{}`, or `{"error": "..."}`. The end of the input stops everything, so nothing outlives a test
process, even a killed one.

Unlike an HTTP route, a pipe needs no login: only the process that started `mnc up` has it.
"""

import os
import sys
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import trio

from mnc.commands.cli.async_output import Output
from mnc.commands.embedded.reset import check_workers_stopped, reset_servers
from mnc.commands.waiting import Wait
from mnc.config import Settings
from mnc.errors import MncError
from mnc.mongo.connection.client import MongoConnection
from mnc.nats.connection.session import NatsSession
from mnc.service import RunningService, run_service
from mnc.support.json_text import from_json, to_json

_READY_S: Final = 30.0
_READY_INTERVAL_S: Final = 0.01


class NotReadyError(MncError, kind="not_ready"):
    """The connector of `mnc up` has started, but can't publish."""


@dataclass(eq=False)
class Connector:
    """The service, which a reset stops and starts again on the same port."""

    settings: Settings
    session: NatsSession
    nursery: trio.Nursery

    async def start(self) -> None:
        """Start the service. Raises like `run_service`."""
        self._stop, self._stopped = trio.Event(), trio.Event()
        self.running: RunningService = await self.nursery.start(self._serve)
        self.settings = self.settings.model_copy(update={"http_port": self.running.http_port})

    async def _serve(self, task_status: trio.TaskStatus[RunningService]) -> None:
        await run_service(self.settings, shutdown=self._stop, task_status=task_status)
        self._stopped.set()

    async def stop(self) -> None:
        """Publish what was captured, and stop the service."""
        self._stop.set()
        await self._stopped.wait()

    async def wait_ready(self, *, timeout_s: float = _READY_S) -> None:
        """Return once every later change will be published. Raises NotReadyError."""
        deadline = trio.current_time() + timeout_s
        while reasons := self.running.readiness():
            if trio.current_time() >= deadline:
                raise NotReadyError("\n".join([f"not ready after {timeout_s:g} s:", *reasons]))
            await trio.sleep(_READY_INTERVAL_S)


async def answer_requests(connector: Connector, output: Output, *, first_line: str) -> None:
    """Write `first_line`, and answer the requests on standard input until it ends."""
    mongo = MongoConnection.of(connector.settings, app_name="mnc up")

    async def wait(workers: Collection[str] | None, timeout_s: float) -> None:
        await Wait(
            settings=connector.settings,
            mongo=mongo,
            session=connector.session,
            names=workers,
            announce=connector.running.note_barrier,
            problems=connector.running.readiness,
        ).run(timeout_s=timeout_s)

    async def finish_snapshots() -> None:
        """Wait for the first snapshots, which would repeat the documents that a test inserts."""
        if any(it.takes_snapshots for it in connector.settings.for_sections):
            await wait((), _READY_S)

    async def answer(line: bytes) -> None:
        try:
            request = from_json(line)
        except ValueError:
            request = None
        match request:
            case {
                "do": "wait",
                "workers": None | [*_] as workers,
                "timeout_s": int() | float() as s,
            }:
                await wait(workers and [*map(str, workers)], max(s, 0))
            case {"do": "reset"}:
                await check_workers_stopped(connector.session)
                await connector.stop()
                await reset_servers(connector.settings, connector.session)
                await connector.start()
                await connector.wait_ready()
                await finish_snapshots()
            case _:
                raise MncError("unknown request", remedy="use the test kit of this release of mnc")

    async def answer_all() -> None:
        async for line in lines:
            reply = {}
            try:
                await answer(line)
            except MncError as error:
                reply["error"] = str(error)
            await output.write(f"{to_json(reply).decode()}\n")

    await finish_snapshots()
    await output.write(first_line)
    sender, lines = trio.open_memory_channel[bytes](1000)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(answer_all)
        rest = b""
        while data := await trio.to_thread.run_sync(
            os.read, sys.stdin.fileno(), 65536, abandon_on_cancel=True
        ):
            *complete, rest = (rest + data).split(b"\n")
            for line in complete:
                await sender.send(line)
        nursery.cancel_scope.cancel()
    await mongo.close()
