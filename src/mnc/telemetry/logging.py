"""Configures logging for mnc and its client libraries.

Lines go to standard error, because standard output is for data. `mask_credentials` masks every
line, including tracebacks and messages of the libraries. Both formats escape control characters.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
from dataclasses import dataclass
from typing import TextIO

import structlog
from structlog.typing import EventDict, Processor

from mnc.config import LogFormat, LogLevel, mask_credentials
from mnc.errors import explained, traceback_of
from mnc.support.quoting import printable, printable_lines

_FIRST_KEYS = ("timestamp", "level", "event")


def configure_logging(level: LogLevel, form: LogFormat, stream: TextIO | None = None) -> None:
    """Send log lines of at least `level` to `stream`, which defaults to standard error.

    `form` "auto" means "console" on a terminal and "json" elsewhere. Libraries log in the same
    form, but only warnings and errors. A second call replaces the configuration.
    """
    stream = stream or sys.stderr
    threshold = logging.getLevelNamesMapping()[level.upper()]
    is_console = form == "console" or (form == "auto" and stream.isatty())
    shared: list[Processor] = [
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    has_colors = stream.isatty() and not os.environ.get("NO_COLOR")  # see https://no-color.org
    plain = structlog.dev.plain_traceback
    as_console: list[Processor] = [
        _escape_fields,
        structlog.dev.ConsoleRenderer(colors=has_colors, exception_formatter=plain),
    ]
    as_json: list[Processor] = [
        lambda _, __, event: {key: event[key] for key in _FIRST_KEYS} | dict(event),
        structlog.processors.JSONRenderer(),
    ]
    rendering: list[Processor] = [
        # The usual tracebacks show variables and exception messages, which may contain documents.
        structlog.processors.ExceptionRenderer(lambda found: traceback_of(found[1])),
        *(as_console if is_console else as_json),
        lambda _, __, line: mask_credentials(str(line)),
    ]
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[structlog.stdlib.add_logger_name, *shared],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *rendering],
        )
    )
    logging.basicConfig(handlers=[handler], level=max(threshold, logging.WARNING), force=True)
    structlog.configure(
        processors=[structlog.contextvars.merge_contextvars, *shared, *rendering],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=lambda *_: _Lines(handler),
    )


def _escape_fields(_logger: object, _method: str, fields: EventDict) -> EventDict:
    """Escape the strings in a console line. `repr` escapes all other values."""
    for key, value in fields.items():
        if not isinstance(value, str):
            continue
        if key == "exception":
            fields[key] = printable_lines(value)
        elif key in {*_FIRST_KEYS, "logger"}:
            fields[key] = printable(value)
        else:
            fields[key] = _ConsoleValue(printable(value))
    return fields


@dataclass(frozen=True, slots=True)
class _ConsoleValue:
    """A string that is shown without `repr`'s backslashes, which would break a command in it."""

    text: str

    def __repr__(self) -> str:
        if not set(" ='\"").intersection(self.text):
            return self.text
        return f'"{self.text}"' if "'" in self.text else f"'{self.text}'"


def log_stray_errors() -> None:
    """Log uncaught errors in threads and finalizers. Python would print their messages unmasked."""

    def log(args: threading.ExceptHookArgs | sys.UnraisableHookArgs) -> None:
        if isinstance(args.exc_value, Exception):
            structlog.get_logger().error("service.task_failed", **explained(args.exc_value).fields)

    threading.excepthook = sys.unraisablehook = log


class _Lines:
    """Writes rendered lines straight to the stream of the handler that the libraries log to.

    Going through `logging`'s records would double the CPU per line, and startup can log thousands.
    """

    def __init__(self, handler: logging.StreamHandler[TextIO]) -> None:
        self._handler = handler

    def info(self, line: str) -> None:
        """Write a line. As in `logging`, a broken stream loses the line instead of raising."""
        handler = self._handler
        handler.acquire()
        try:
            handler.stream.write(f"{line}\n")
            handler.flush()
        except Exception:  # noqa: BLE001 - as any handler does
            handler.handleError(logging.makeLogRecord({"msg": line}))
        finally:
            handler.release()

    debug = warning = error = critical = info
