"""What commands share: settings and options, and how they connect and end."""

import os
import re
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from difflib import get_close_matches
from typing import Any, TypeVar

import click
import trio
from trio_util import AsyncValue, run_and_cancelling

from mnc.cli.output import print_line
from mnc.config import Settings, load_settings
from mnc.config.credentials import UNKNOWN_MONGO_URI
from mnc.config.load import find_placeholders, only_settings
from mnc.config.selection import is_glob
from mnc.errors import ConfigError, SinkUnavailableError
from mnc.model import Namespace
from mnc.nats.session import NatsSession
from mnc.nats.stream_api import StreamApi
from mnc.telemetry.logging import configure_logging

SETTINGS_HELP = "The settings are those of `mnc serve`; `mnc serve --help` lists them."

GLOB_REMEDY = "this command takes names, which `mnc status` lists"

_UNUSED_NAMES = {"MONGO_WATCH_COLLECTIONS": "unused"}
_UNUSED = {"MONGO_URI": UNKNOWN_MONGO_URI, **_UNUSED_NAMES}
"""Required settings that a command without MongoDB doesn't use."""


def tell(text: str) -> None:
    """Print a remark on standard error, where it doesn't disturb scripts."""
    print_line(f"mnc: {text}", err=True)


def command_settings(load: Callable[[Mapping[str, str]], Settings] = load_settings) -> Settings:
    """Read the settings of a command that tells itself what its clients would log."""
    settings = load(os.environ)
    for warning in find_placeholders(os.environ):
        tell(f"{warning.problem}; {warning.remedy}")
    configure_logging("error", "auto")
    return settings


def settings_without_mongo(environ: Mapping[str, str], *prefixes: str) -> Settings:
    """Read the settings for a command that needs those whose names begin with `prefixes`.

    The others count if they are valid, because those in a TOML file may depend on them. Raises
    ConfigError.
    """
    for known in (environ, {**_UNUSED, **environ}):
        with suppress(ConfigError):
            return load_settings(known)
    return load_settings({**_UNUSED, **only_settings(environ, *prefixes)})


def nats_settings(environ: Mapping[str, str]) -> Settings:
    """Read the settings for a command that only asks NATS. Raises ConfigError.

    Subjects may depend on those for MongoDB, which count if they are valid. NATS_STREAM_NAME may
    also name the stream of a section, whose subjects needn't fit those of other collections.
    """
    with suppress(ConfigError):
        return load_settings(environ)
    stream = environ.get("NATS_STREAM_NAME")
    with suppress(ConfigError):
        settings = load_settings({**environ, "NATS_STREAM_NAME": ""})
        if stream in settings.streams:
            return settings.model_copy(update={"nats_stream_name": stream})
    needed = ("MONGO_SNAPSHOT", "MONGO_FULL_DOCUMENT", "MONGO_WATCH_OPERATIONS")
    return settings_without_mongo(environ, "NATS_", *needed)


def watched(settings: Settings, collections: Sequence[str]) -> Mapping[str, Namespace]:
    """Return collections by the keys that commands print. Raises ConfigError for unwatched ones."""
    for name in collections:
        if not settings.selections.wants(name):
            if is_glob(name):
                raise ConfigError(
                    "MONGO_WATCH_COLLECTIONS",
                    f"{name!r} is a glob, not the name of a watched collection",
                    remedy=GLOB_REMEDY,
                )
            close = get_close_matches(name, settings.selections.names, n=1)
            raise ConfigError(
                "MONGO_WATCH_COLLECTIONS",
                f"{name!r} isn't among them",
                remedy=f"did you mean {close[0]!r}?" if close else "",
            )
    home = settings.mongo_database
    namespaces = (Namespace.of(name, home=home) for name in collections)
    return {it.key(home=home): it for it in namespaces}


def hidden_fields(settings: Settings, keys: Sequence[str]) -> Mapping[Namespace, Sequence[str]]:
    """Return the paths that are left out or masked, by collection."""
    home = settings.mongo_database
    return {Namespace.of(it, home=home): settings.for_collection(it).hidden_fields for it in keys}


def _as_key(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    """Return the key of a collection, which may be named with the database in MONGO_URI.

    Without valid settings, which commands for NATS don't need, `name` has to be the key.
    """
    if name is None:
        return None
    try:
        home = load_settings({**_UNUSED_NAMES, **os.environ}).mongo_database
    except ConfigError:
        return name
    return Namespace.of(name, home=home).key(home=home)


_Command = TypeVar("_Command", bound=Callable[..., Any])


def collection_option(help_text: str) -> Callable[[_Command], _Command]:
    """Return a decorator that adds `--collection`, as its key."""
    help_text += (
        " Write DATABASE.NAME if its database isn't the one in MONGO_URI, or if its name contains "
        "a dot."
    )
    return click.option("--collection", metavar="NAME", callback=_as_key, help=help_text)


def timeout_option(help_text: str, *, default_s: float = 5.0) -> Callable[[_Command], _Command]:
    """Return a decorator that adds `--timeout`, in seconds, as `timeout_s`."""
    return click.option(
        "--timeout",
        "timeout_s",
        type=click.FloatRange(min=0.1, max=600),
        default=default_s,
        show_default=True,
        metavar="SECONDS",
        help=help_text,
    )


def as_duration(_: click.Context, __: click.Parameter, value: str | None) -> timedelta | None:
    """Read a duration, as a callback of an option."""
    if value is None:
        return None
    if not re.fullmatch(r"(\d+[smhd])+", value):
        raise click.BadParameter("write it as in 90s, 20m, 2h30m or 1d")
    units = {"s": "seconds", "m": "minutes", "h": "hours", "d": "days"}
    parts = re.findall(r"(\d+)([smhd])", value)
    with suppress(OverflowError):
        each = (timedelta(**{units[unit]: int(number)}) for number, unit in parts)
        if (duration := sum(each, timedelta())) < timedelta(seconds=time.time()):
            return duration
    raise click.BadParameter("no MongoDB has changes from before 1970")


@asynccontextmanager
async def connected_stream(
    settings: Settings, command: str, timeout_s: float
) -> AsyncIterator[StreamApi]:
    """Connect to the stream NATS_STREAM_NAME. Raises SinkUnavailableError after `timeout_s`."""
    session = NatsSession(settings.nats_servers, name=command, security=settings)
    async with trio.open_nursery() as nursery:
        await nursery.start(session.run)
        with trio.move_on_after(timeout_s) as scope:
            await session.wait_connected()
        if scope.cancelled_caught:
            raise SinkUnavailableError(
                f"NATS can't be reached: {session.last_error or 'no answer in time'}",
                remedy="run `mnc check`",
            )
        yield StreamApi(session, stream=settings.nats_stream_name, timeout_s=timeout_s)
        nursery.cancel_scope.cancel()


async def shut_down_on_signals(
    shutdown: trio.Event, scope: trio.CancelScope, hangups: AsyncValue[int] | None = None
) -> None:
    """Set `shutdown` at the first signal, and cancel `scope` at the second.

    They include SIGHUP, which comes when a terminal is closed. A process without a terminal counts
    it in `hangups` instead, if that is given.
    """
    has_terminal = _has_terminal()
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, signal.SIGHUP) as signals:
        async for number in signals:
            if number == signal.SIGHUP and hangups is not None and not has_terminal:
                hangups.value += 1
                continue
            if shutdown.is_set():
                scope.cancel()
            shutdown.set()


def _has_terminal() -> bool:
    """Return whether a terminal controls this process, so that closing it sends SIGHUP."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


async def run_until_signal(function: Callable[[], Awaitable[None]]) -> int:
    """Run `function`, and cancel it at SIGINT or SIGTERM. Returns the exit code.

    Unlike a KeyboardInterrupt, this lets a client of NATS close its connection.
    """
    exit_code, scope = 0, trio.CancelScope()

    async def end_at_signal() -> None:
        nonlocal exit_code
        with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
            async for number in signals:
                exit_code = 128 + number  # as a shell reports it
                scope.cancel()

    async with run_and_cancelling(end_at_signal):
        with scope:
            await function()
    return exit_code
