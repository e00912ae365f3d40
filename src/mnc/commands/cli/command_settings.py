"""Loads the settings for commands, including those that don't need all required settings."""

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches

from mnc.commands.cli.output import tell
from mnc.config import Settings, load_settings
from mnc.config.credentials import UNKNOWN_MONGO_URI
from mnc.config.load import find_placeholders, only_settings
from mnc.config.selection import is_glob
from mnc.errors import ConfigError
from mnc.model import Namespace
from mnc.telemetry.logging import configure_logging

SETTINGS_HELP = "This command uses the same settings as `mnc serve`; `mnc serve --help` lists them."

GLOB_REMEDY = "this command takes collection names, which `mnc status` lists"

PLACEHOLDER_COLLECTIONS = {"MONGO_WATCH_COLLECTIONS": "unused"}
_UNUSED = {"MONGO_URI": UNKNOWN_MONGO_URI, **PLACEHOLDER_COLLECTIONS}
"""Placeholders for required settings, for commands that don't connect to MongoDB."""


def command_settings(load: Callable[[Mapping[str, str]], Settings] = load_settings) -> Settings:
    """Load the settings, warn about placeholders, and set the log level to `error`.

    Commands print their own problems, so lower levels would only repeat them.
    """
    settings = load(os.environ)
    for warning in find_placeholders(os.environ):
        tell(warning)
    configure_logging("error", "auto")
    return settings


def settings_without_mongo(environ: Mapping[str, str], *prefixes: str) -> Settings:
    """Load the settings for a command that only needs those whose names start with `prefixes`.

    All settings are tried first, because a TOML file may depend on them. If any is invalid, only
    those with `prefixes` are loaded. Raises ConfigError.
    """
    # The placeholder for MONGO_URI comes last, because it would hide the value in a TOML file.
    for known in (environ, {**PLACEHOLDER_COLLECTIONS, **environ}, {**_UNUSED, **environ}):
        with suppress(ConfigError):
            return load_settings(known)
    return load_settings({**_UNUSED, **only_settings(environ, *prefixes)})


def stream_settings(environ: Mapping[str, str]) -> Settings:
    """Load the settings for a command that works on one stream. Raises ConfigError.

    A `[[collections]]` section can route collections to another stream, which users select with
    NATS_STREAM_NAME. That variable also changes the default stream, which can make subjects or
    limits conflict. In that case, the settings are validated without the variable, and the stream's
    name is applied afterwards.
    """
    try:
        return load_settings(environ)
    except ConfigError:
        stream = environ.get("NATS_STREAM_NAME")
        with suppress(ConfigError):
            settings = load_settings({**environ, "NATS_STREAM_NAME": ""})
            if stream in settings.streams:
                return settings.model_copy(update={"nats_stream_name": stream})
        raise


def nats_settings(environ: Mapping[str, str]) -> Settings:
    """Load the settings for a command that only connects to NATS. Raises ConfigError.

    Subjects can depend on MongoDB's settings, so those are used if they are valid.
    """
    with suppress(ConfigError):
        return stream_settings(environ)
    needed = ("MONGO_SNAPSHOT", "MONGO_FULL_DOCUMENT", "MONGO_WATCH_OPERATIONS")
    return settings_without_mongo(environ, "NATS_", *needed)


def why_not_in_stream(collection: str) -> str:
    """Return a remark if the settings don't publish a collection to NATS_STREAM_NAME.

    Otherwise return an empty string. It is for commands that work without MongoDB's settings, and
    also empty if those are missing.
    """
    with suppress(ConfigError):
        settings = load_settings(os.environ)
        try:
            (namespace,) = watched(settings, [collection])
        except ConfigError as error:
            return str(error)
        if (stream := settings.stream_of(namespace)) != settings.nats_stream_name:
            return (
                f"{collection} is published to stream {stream}, not to "
                f"{settings.nats_stream_name}; set NATS_STREAM_NAME={stream}"
            )
    return ""


def watched(settings: Settings, names: Sequence[str]) -> Sequence[Namespace]:
    """Return the collections with these names, each once. Raises ConfigError if unwatched."""
    for name in names:
        if not settings.selections.wants(settings.namespace_of(name)):
            if is_glob(name):
                raise ConfigError(
                    "MONGO_WATCH_COLLECTIONS",
                    f"{name!r} is a glob, not the name of a watched collection",
                    remedy=GLOB_REMEDY,
                )
            close = get_close_matches(name, map(settings.key_of, settings.selections.names), n=1)
            raise ConfigError(
                "MONGO_WATCH_COLLECTIONS",
                f"{name!r} is not a watched collection",
                remedy=f"did you mean {close[0]!r}?" if close else "",
            )
    return list(dict.fromkeys(map(settings.namespace_of, names)))
