"""Configure logging for mnc and its client libraries.

Lines go to standard error, because standard output is for data. `mask_credentials` masks every
line, including tracebacks and messages of the libraries. Both formats escape control characters.

A service writes them in a thread, so that nothing else waits for who reads the log. When Docker's
log driver or a log shipper hangs, the pipe behind standard error is soon full, and a write to it
waits for as long as that takes. Lines that don't fit into the buffer are lost then.
"""

from __future__ import annotations

import io
import logging
import os
import select
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TextIO

import structlog
from structlog.typing import EventDict, Processor

from mnc.config import LogFormat, LogLevel, mask_credentials
from mnc.errors import explained, traceback_of
from mnc.quoting import printable, printable_lines

_FIRST_KEYS = ("timestamp", "level", "event")

_BUFFER_BYTES: Final = 4 * 1024 * 1024
"""Room for the lines of a start with ten thousand collections."""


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
        # Other tracebacks contain the values of variables, or the texts of exceptions.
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
    """Escape the texts of a console line. Other values are shown by `repr`, which escapes them."""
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
    """A text that is shown without the backslashes of `repr`, which would break a command in it."""

    text: str

    def __repr__(self) -> str:
        if not set(" ='\"").intersection(self.text):
            return self.text
        return f'"{self.text}"' if "'" in self.text else f"'{self.text}'"


def log_stray_errors() -> None:
    """Log the errors of threads and finalizers, which Python would print with their texts."""

    def log(args: threading.ExceptHookArgs | sys.UnraisableHookArgs) -> None:
        if isinstance(args.exc_value, Exception):
            structlog.get_logger().error("service.task_failed", **explained(args.exc_value).fields)

    threading.excepthook = sys.unraisablehook = log


@contextmanager
def written_in_thread(stream: TextIO) -> Iterator[TextIO]:
    """Give a stream for log lines whose `write` never waits; they appear in `stream` soon.

    Waits for the last lines at the end, but only for a second.
    """
    writer = _Writer(stream)
    try:
        yield writer
    finally:
        writer.finish()


class _Lines:
    """Writes finished lines beside those of libraries.

    The records of `logging` would double the CPU for a line, and a start has thousands.
    """

    def __init__(self, handler: logging.StreamHandler[TextIO]) -> None:
        self._handler = handler

    def info(self, line: str) -> None:
        """Write a line. A broken stream only loses it, as in `logging`."""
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


class _Writer(io.StringIO):
    """Collects lines, which a thread writes to the file of another stream."""

    def __init__(self, stream: TextIO) -> None:
        super().__init__()
        self._stream = stream
        # The stream itself has a lock, for which Python would wait at the end of the process.
        self._file = stream.fileno()
        self._buffer = bytearray()
        self._lost_lines = 0
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="log", daemon=True).start()

    def isatty(self) -> bool:
        return self._stream.isatty()

    def write(self, text: str) -> int:
        """Add a line, or count it as lost if the buffer is full."""
        line = text.encode(errors="backslashreplace")
        with self._changed:
            if len(self._buffer) + len(line) > _BUFFER_BYTES:
                self._lost_lines += 1
            else:
                self._buffer += line
                self._changed.notify_all()
        return len(text)

    def finish(self) -> None:
        """Wait until all lines are written, but only a second, because the reader may hang."""
        with self._changed:
            self._changed.wait_for(lambda: not self._buffer, timeout=1.0)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._buffer)
                lines = bytes(self._buffer)
            _write(self._file, lines)
            with self._changed:
                del self._buffer[: len(lines)]
                lost_lines, self._lost_lines = self._lost_lines, 0
                self._changed.notify_all()
            if lost_lines:
                structlog.get_logger().warning(
                    "log.lines_lost",
                    lines=lost_lines,
                    remedy="find out why nothing read the log for a while",
                )


def _write(file: int, data: bytes) -> None:
    """Write all of `data`, however long that takes; give it up if nothing can read it."""
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(file, rest) :]
        except BlockingIOError:  # another process has made the file non-blocking
            select.select([], [file], [])
        except OSError:
            return
