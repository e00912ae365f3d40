"""Apply the retention settings to an existing stream, by the rules in `mnc.nats.retention`."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

import structlog
import trio

from mnc.config import Retention
from mnc.errors import Reason, SinkError, SinkRefusedError
from mnc.nats import retention
from mnc.nats.retention import Difference
from mnc.nats.stream_api import StreamApi
from mnc.nats.stream_config import without_server_metadata

_RETRY_S: Final = 30.0
_RETRY_DENIED_S: Final = 600.0
"""Longer than `_RETRY_S`, because NATS logs a denied request and lets it time out."""


class RetentionKeeper:
    """Applies the wanted retention to one stream, and reports what can't be applied.

    Once the stream has had the wanted retention, a later change is reported but not undone. Two
    instances with different settings would otherwise keep reverting each other's changes during a
    rolling restart, and an operator who raises a limit in an emergency would see it lowered again.
    """

    def __init__(self, api: StreamApi) -> None:
        self._api = api
        self.warnings: Sequence[Reason] = ()
        """The differences that remained after the last call of `apply`."""
        self._reached: Retention | None = None
        """The last wanted retention that was fully applied to the stream."""
        self._rejections: dict[str, SinkError] = {}
        """Why NATS rejected a change, by the setting's name."""
        self._retry_at = -math.inf
        self._lock = trio.Lock()
        self._log = structlog.get_logger().bind(stream=api.stream)

    async def apply(self, wanted: Retention) -> Mapping[str, Any] | None:
        """Change what may be changed; return the stream's STREAM.INFO, or None if it is missing.

        A change that NATS rejects becomes one of the `warnings`, and a later call tries it again.
        Raises SinkError if the stream can't be read.

        Cancellation: some settings may have been applied.
        """
        async with self._lock:
            if trio.current_time() >= self._retry_at:
                self._rejections.clear()
            info = await self._api.info()
            while info is not None and (difference := self._next_change(info, wanted)):
                info = await self._change(info, difference)
            remaining = [] if info is None else list(retention.differences(info, wanted))
            if info is not None and not remaining:
                self._reached = wanted
            self._report([self._why_remaining(each) for each in remaining])
            return info

    def _next_change(self, info: Mapping[str, Any], wanted: Retention) -> Difference | None:
        if wanted == self._reached:
            return None
        possible = (it for it in retention.differences(info, wanted) if it.obstacle is None)
        return next((it for it in possible if it.setting not in self._rejections), None)

    async def _change(
        self, info: Mapping[str, Any], difference: Difference
    ) -> dict[str, Any] | None:
        """Try one change, and return the stream's STREAM.INFO afterwards."""
        config = without_server_metadata({**info["config"], **difference.change})
        try:
            if denial := next(filter(_is_denial, self._rejections.values()), None):
                raise denial
            changed = await self._api.ask("STREAM.UPDATE", config)
        except SinkError as error:
            self._rejections[difference.setting] = error
            wait_s = _RETRY_DENIED_S if _is_denial(error) else _RETRY_S
            self._retry_at = trio.current_time() + wait_s
            return await self._api.info()
        self._log.info(
            "stream.retention_applied",
            setting=difference.setting,
            before=difference.found,
            after=difference.wanted,
        )
        # Not read again: in a cluster, the stream's leader may not have the change yet.
        return {**changed, "config": {**changed["config"], **difference.change}}

    def _why_remaining(self, difference: Difference) -> Reason:
        if (obstacle := difference.obstacle) is not None:
            return difference.because(obstacle.message, obstacle.remedy)
        if (error := self._rejections.get(difference.setting)) is not None:
            return difference.because(error.message, error.remedy or "mnc tries again")
        return difference.because(
            "the stream was changed after this instance applied its settings",
            f"give {difference.setting} the intended value on all instances, and restart them",
        )

    def _report(self, warnings: Sequence[Reason]) -> None:
        for each in warnings:
            if each not in self.warnings:
                self._log.warning(
                    "stream.retention_differs", reason=each.message, remedy=each.remedy
                )
        self.warnings = warnings


def _is_denial(error: SinkError) -> bool:
    """Return whether a permission is missing, in which case JetStream never saw the request."""
    return isinstance(error, SinkRefusedError) and error.code is None
