"""`mnc serve`: run the connector."""

import os
import sys

import click
import structlog
import trio

from mnc.commands.cli.signals import shut_down_on_signals
from mnc.config import (
    Settings,
    config_path,
    find_setting_warnings,
    load_safe_settings,
    setting_descriptions,
)
from mnc.service import SettingsFile, run_service
from mnc.support.runtime_tuning import configure_allocator, switch_threads_often
from mnc.telemetry.log_writer import written_in_thread
from mnc.telemetry.logging import configure_logging, log_stray_errors


class SettingsCommand(click.Command):
    """A command whose `--help` ends with the list of settings."""

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the settings and their defaults after the options."""
        super().format_epilog(ctx, formatter)
        settings = []
        others = [("MNC_CONFIG", "A TOML file with these settings, named in lower case.")]
        for row in setting_descriptions():
            default = "required" if row.default is None else f"default {row.default}"
            settings.append((row.name, f"{row.description} [{default.replace(',', ', ')}]"))
            if row.is_secret:
                others.append((f"{row.name}_FILE", f"A file with the value of {row.name}."))
        with formatter.section("Settings, from the environment"):
            formatter.write_dl(settings)
        with formatter.section("Other sources"):
            formatter.write_dl(others)


@click.command(cls=SettingsCommand)
def serve() -> None:
    """Run the connector until SIGTERM or SIGINT.

    Captures the changes of the collections in MONGO_WATCH_COLLECTIONS, and publishes them to the
    JetStream stream NATS_STREAM_NAME. Serves the web UI, /health, /livez, /readyz, /status and
    /metrics on HTTP_PORT.

    The first signal starts a graceful shutdown, which drains pending events for at most
    SHUTDOWN_TIMEOUT_S seconds. A second signal exits immediately. No event is lost either way.

    If you edit MONGO_WATCH_COLLECTIONS in the TOML file that MNC_CONFIG names, the edit takes
    effect within seconds. Credentials in files are read again when a connection or a login fails.
    All other settings need a restart.

    SIGHUP reloads the TOML file immediately. If there is no such file, or the command runs on a
    terminal, SIGHUP starts a shutdown instead.
    """
    configure_allocator()
    switch_threads_often()
    settings = load_safe_settings(os.environ)
    with written_in_thread(sys.stderr) as stream:
        configure_logging(settings.log_level, settings.log_format, stream)
        log_stray_errors()
        _log_setting_warnings(settings)
        trio.run(_serve, settings)


async def _serve(settings: Settings) -> None:
    shutdown = trio.Event()
    path = config_path(os.environ)
    file = SettingsFile(path, settings, _load_again) if path else None
    async with trio.open_nursery() as nursery:
        scope = nursery.cancel_scope
        nursery.start_soon(shut_down_on_signals, shutdown, scope, file and file.asked)
        await run_service(settings, shutdown=shutdown, file=file)
        scope.cancel()


def _load_again() -> Settings:
    settings = load_safe_settings(os.environ)
    _log_setting_warnings(settings)
    return settings


def _log_setting_warnings(settings: Settings) -> None:
    log = structlog.get_logger()
    for warning in find_setting_warnings(os.environ, settings):
        if warning.misspelt:
            log.warning("settings.unknown_variable", **warning.misspelt)
        else:
            log.warning("settings.misread", problem=warning.problem, remedy=warning.remedy)
