"""Read and change one of a worker's durable consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Final, NamedTuple

from nats.js.errors import APIError

from ..delivery import NS
from ..errors import PermissionDeniedError
from ..outage import InterruptionError
from ..session import Session

NO_CONSUMER: Final = 10014
_CONSUMER_EXISTS: Final = 10148
_NOTHING_TO_UPDATE: Final = 10149
_WINDOW_TOO_LARGE: Final = 10121

PRIORITY_GROUP: Final = "mnc"
PIN_S: Final = 3
"""A replica loses its pin after this time without a pull."""
PINNING: Final[Mapping[str, object]] = {
    "priority_policy": "pinned_client",
    "priority_groups": [PRIORITY_GROUP],
    "priority_timeout": PIN_S * NS,
}

Config = dict[str, Any]

_FIXED_NOTES: Final = ("collection", "filter", "count", "field", "floor", "restored")


class ReplacedError(Exception):
    """The consumer that the replica has joined no longer exists, so the replica joins again."""


class ConsumerState(NamedTuple):
    """What a worker needs from the answer to CONSUMER.INFO."""

    config: Config
    consumer_seq: int
    delivered_seq: int
    acknowledged_seq: int
    """No message up to this one is unacknowledged."""
    unacknowledged: int
    undelivered: int
    waiting_pulls: int
    pin: str
    """The id of the pinned replica's pulls; empty if no replica is pinned."""
    server_time: str = ""
    created: str = ""

    @classmethod
    def of(cls, info: Mapping[str, Any]) -> ConsumerState:
        floor = info["ack_floor"] if info["num_ack_pending"] else info["delivered"]
        groups = info.get("priority_groups")
        pin = groups[0].get("pinned_client_id", "") if groups else ""
        return cls(
            info["config"],
            info["delivered"]["consumer_seq"],
            info["delivered"]["stream_seq"],
            floor["stream_seq"],
            info["num_ack_pending"],
            info["num_pending"],
            info["num_waiting"],
            pin,
            info.get("ts", ""),
            info["created"],
        )

    @property
    def metadata(self) -> Mapping[str, str]:
        return self.config.get("metadata") or {}

    @property
    def now_ns(self) -> int:
        """The server's time; 0 if it hasn't sent one."""
        if not self.server_time:
            return 0
        return int(datetime.fromisoformat(self.server_time).timestamp() * NS)

    @property
    def restored_in(self) -> str:
        """The creation time of the stream in which `mnc` has restored the consumer, or empty."""
        return self.metadata.get("mnc.restored", "")

    @property
    def is_pinned(self) -> bool:
        return self.config.get("priority_groups") == [PRIORITY_GROUP]

    @property
    def is_restarting(self) -> bool:
        """Whether `mnc workers` wants the replicas to stay away, so that it can take over."""
        until_s = self.metadata.get("mnc.restart", "")
        return until_s.isdecimal() and self.now_ns < int(until_s) * NS

    @property
    def generation(self) -> str:
        """What a replica learns once, when it joins. Only a new consumer can change it.

        `created` won't do, because some servers change such times at a restart.
        """
        notes = (self.metadata.get(f"mnc.{name}", "") for name in _FIXED_NOTES)
        return "|".join([str(self.config.get("opt_start_seq", 1)), *notes])


class Consumer:
    """The consumer of one partition."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.generation = ""
        """The generation of the consumer that this replica has joined; empty until then."""
        self._updating = asyncio.Lock()
        self._takes_notes = True

    async def read(self, session: Session) -> ConsumerState:
        """Raise ReplacedError if the name now belongs to another generation."""
        verb = f"CONSUMER.INFO.{session.stream}.{self.name}"
        state = ConsumerState.of(await session.ask(verb, {}))
        if self.generation and self.generation != state.generation:
            raise ReplacedError
        return state

    async def find(self, session: Session) -> ConsumerState | None:
        try:
            return await self.read(session)
        except APIError as error:
            if error.err_code != NO_CONSUMER:
                raise
            return None

    async def create(self, session: Session, config: Config) -> ConsumerState:
        return await self._write(session, config | {"durable_name": self.name}, "create")

    async def update(self, session: Session, edit: Callable[[ConsumerState], Config]) -> bool:
        """Store the configuration that `edit` returns. Returns False if that is unchanged."""
        async with self._updating:
            state = await self.read(session)
            config = edit(state)
            if config == state.config:
                return False
            await self._write(session, config, "update")
            return True

    async def note(self, session: Session, name: str, text: Callable[[ConsumerState], str]) -> bool:
        """Leave a note in the metadata. Returns False without the permission."""

        def edit(state: ConsumerState) -> Config:
            note = text(state)
            if note == state.metadata.get(name, ""):
                return state.config
            return state.config | {"metadata": {**state.metadata, name: note}}

        try:
            if self._takes_notes:
                await self.update(session, edit)
        except PermissionDeniedError:  # with partitions, users may revoke it after the first start
            self._takes_notes = False
        return self._takes_notes

    async def _write(self, session: Session, config: Config, action: str) -> ConsumerState:
        verb = f"CONSUMER.CREATE.{session.stream}.{self.name}"
        if subject := config.get("filter_subject"):
            verb += f".{subject}"
        request = {"stream_name": session.stream, "config": config, "action": action}
        try:
            return ConsumerState.of(await session.ask(verb, request))
        except APIError as error:
            if error.err_code in {_CONSUMER_EXISTS, _NOTHING_TO_UPDATE}:
                raise InterruptionError("the consumer has just been created or deleted") from None
            if error.err_code == _WINDOW_TOO_LARGE:
                raise ValueError(f"{error.description}: set `window` to that limit") from None
            raise


def resized(window: int, state: ConsumerState) -> Config:
    """Return the next step towards this window. Only a pinned consumer may have more than one."""
    config = state.config
    needs_pin = max(window, config["max_ack_pending"], state.unacknowledged) > 1
    if needs_pin and not state.is_pinned:
        return {**config, **PINNING}
    if state.is_pinned and not needs_pin:
        return {name: value for name, value in config.items() if name not in PINNING}
    return config | {"max_ack_pending": window}
