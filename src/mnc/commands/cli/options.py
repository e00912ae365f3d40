"""Command-line options that several commands share."""

import os
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

import click

from mnc.commands.cli.command_settings import PLACEHOLDER_COLLECTIONS
from mnc.config import load_settings
from mnc.config.retention import parse_age
from mnc.errors import ConfigError


def _as_key(_: click.Context, __: click.Parameter, name: str | None) -> str | None:
    """Convert a collection's name to its key: "shop.users" is "users" if MONGO_URI names shop.

    Commands that only use NATS may run without MONGO_URI. `name` must then be the key already.
    """
    if name is None:
        return None
    try:
        settings = load_settings({**PLACEHOLDER_COLLECTIONS, **os.environ})
    except ConfigError:
        return name
    return settings.key_of(settings.namespace_of(name))


_Command = TypeVar("_Command", bound=Callable[..., Any])


def collection_option(help_text: str) -> Callable[[_Command], _Command]:
    """Return a decorator that adds `--collection`. The command receives the collection's key."""
    help_text += (
        " Write DATABASE.NAME if it isn't in the default database, or if its name contains a dot."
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
    """Parse a duration such as 2h30m. This is the callback of an option."""
    if value is None:
        return None
    try:
        duration = parse_age(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if duration.total_seconds() >= time.time():
        raise click.BadParameter("the duration reaches back to before 1970")
    return duration


def as_time(_: click.Context, __: click.Parameter, value: str | None) -> datetime | None:
    """Parse a time, which is local unless it has an offset. This is the callback of an option."""
    if value is None:
        return None
    try:
        return datetime.fromisoformat(value).astimezone(UTC)
    except (ValueError, OverflowError):
        raise click.BadParameter(
            "expected a local time such as 2026-03-02T09:14; append Z for UTC"
        ) from None
