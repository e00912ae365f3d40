"""All log lines have the same format and contain no credentials."""

import io
import json
import logging
import os
import sys
import threading
from datetime import UTC, datetime

import pytest
import structlog

from mnc.telemetry.log_writer import written_in_thread
from mnc.telemetry.logging import configure_logging, log_stray_errors


class _Terminal(io.StringIO):
    def isatty(self):
        return True


def _configured(level="info", form="json", stream=None):
    stream = stream or io.StringIO()
    configure_logging(level, form, stream)
    return stream


def _fail(message, document=""):
    raise RuntimeError(message)


def test_a_json_line_has_time_level_event_and_fields():
    """An event is one JSON object that begins with a UTC time, its level and its name."""
    stream = _configured()
    structlog.get_logger().bind(collection="users").info("capture.resumed", lag_s=0.5)
    line = stream.getvalue()
    assert line.count("\n") == 1
    fields = json.loads(line)
    assert list(fields) == ["timestamp", "level", "event", "collection", "lag_s"]
    assert fields["level"] == "info"
    assert fields["event"] == "capture.resumed"
    written = datetime.fromisoformat(fields["timestamp"])
    assert written.tzinfo == UTC
    assert abs((datetime.now(UTC) - written).total_seconds()) < 60


@pytest.mark.parametrize(
    ("level", "events"), [("debug", "abcd"), ("info", "bcd"), ("warning", "cd"), ("error", "d")]
)
def test_events_below_the_level_are_not_written(level, events):
    """The level is a threshold for mnc's own events."""
    stream = _configured(level)
    log = structlog.get_logger()
    log.debug("a")
    log.info("b")
    log.warning("c")
    log.error("d")
    assert [json.loads(line)["event"] for line in stream.getvalue().splitlines()] == [*events]


@pytest.mark.parametrize(("level", "events"), [("debug", ["w", "e"]), ("error", ["e"])])
def test_libraries_only_log_warnings_and_errors(level, events):
    """Library messages use mnc's log format, and are dropped below WARNING even at debug level."""
    stream = _configured(level)
    library = logging.getLogger("nats.aio.client")
    library.info("i")
    library.warning("w")
    library.error("%s", "e")
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert [line["event"] for line in lines] == events
    assert {line["logger"] for line in lines} == {"nats.aio.client"}


@pytest.mark.parametrize("form", ["json", "console"])
def test_credentials_never_appear_in_the_log(form):
    """A URI's password stays out of fields, tracebacks and the messages of libraries."""
    stream = _configured(form=form)
    uri = "mongodb://user:hunter2@host/db"
    log = structlog.get_logger()
    log.error("a", uri=uri, nested={"list": [uri]}, error=RuntimeError(uri))
    logging.getLogger("pymongo").warning("lost %s", uri)
    try:
        _fail(uri)
    except RuntimeError:
        log.exception("b")
        logging.getLogger("pymongo").exception("c")
    text = stream.getvalue()
    assert "hunter2" not in text
    assert text.count("mongodb://***@host/db") == 4


@pytest.mark.parametrize("form", ["json", "console"])
def test_logged_tracebacks_omit_local_variables_and_exception_messages(form):
    """Variables and messages may contain document data, even when a library logs the exception."""
    stream = _configured(form=form)
    secret, variable = ("".join(("docu", each)) for each in ("ment", "mentation"))
    try:
        _fail(secret, variable)
    except RuntimeError:
        structlog.get_logger().exception("a")
        logging.getLogger("pymongo").exception("b")
    shown = stream.getvalue()
    assert shown.count("Traceback (most recent call last)") == 2
    assert shown.count("in _fail") == 2
    assert shown.count("RuntimeError") >= 2
    assert secret not in shown


def test_exceptions_in_threads_and_finalizers_are_logged_without_their_messages(monkeypatch):
    """Python's default hooks would print the messages, which may contain document data."""
    monkeypatch.setattr(threading, "excepthook", None)
    monkeypatch.setattr(sys, "unraisablehook", None)
    stream = _configured()
    log_stray_errors()

    class Finalized:
        def __del__(self):
            _fail("".join(("docu", "ment")))

    thread = threading.Thread(target=_fail, args=["".join(("docu", "ment"))])
    thread.start()
    thread.join()
    Finalized()
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert [line["event"] for line in lines] == ["service.task_failed"] * 2
    assert all("in _fail" in line["exception"] for line in lines)
    assert "document" not in stream.getvalue()


@pytest.mark.parametrize(
    ("form", "stream", "is_json"),
    [
        ("auto", io.StringIO(), True),
        ("auto", _Terminal(), False),
        ("json", _Terminal(), True),
        ("console", io.StringIO(), False),
    ],
)
def test_the_default_log_format_is_text_on_a_terminal_and_json_elsewhere(form, stream, is_json):
    """An explicit format takes precedence. Only text on a terminal is coloured."""
    _configured(form=form, stream=stream)
    structlog.get_logger().info("a", b=1)
    line = stream.getvalue()
    assert line.startswith("{") is is_json
    assert ("\x1b[" in line) is (stream.isatty() and not is_json)


def test_the_no_color_variable_disables_colors_in_the_log(monkeypatch):
    """NO_COLOR follows the convention at https://no-color.org."""
    monkeypatch.setenv("NO_COLOR", "1")
    stream = _configured(form="auto", stream=_Terminal())
    structlog.get_logger().info("a", b=1)
    assert "\x1b[" not in stream.getvalue()
    assert not stream.getvalue().startswith("{")


def test_logs_go_to_standard_error(capsys):
    """Standard output is for data."""
    configure_logging("info", "json")
    structlog.get_logger().info("a")
    captured = capsys.readouterr()
    assert captured.out == ""
    assert json.loads(captured.err)["event"] == "a"


def test_logging_to_a_closed_stream_does_not_raise(capsys):
    """The log line is lost, and the failure is printed to standard error."""
    stream = _configured()
    stream.close()
    structlog.get_logger().info("a")
    assert "ValueError" in capsys.readouterr().err


_LINE = "x" * 100_000


def test_a_stalled_log_reader_causes_dropped_lines_instead_of_blocking():
    """If nothing reads the log's pipe, logging doesn't block: it drops lines once its buffer fills.

    When reading resumes, the buffered lines arrive in order, followed by a `log.lines_lost` event
    with the number of dropped lines.
    """
    reading, writing = os.pipe()
    with open(writing, "w") as stream, written_in_thread(stream) as lines:  # noqa: PTH123
        configure_logging("info", "json", lines)
        log = structlog.get_logger()
        for number in range(100):
            log.info("line", number=number, text=_LINE)
        read = []
        with open(reading) as log_shipper:  # noqa: PTH123
            while not read or read[-1]["event"] != "log.lines_lost":
                read.append(json.loads(log_shipper.readline()))
            log.info("later")
            assert json.loads(log_shipper.readline())["event"] == "later"
    *kept, report = read
    assert [line["number"] for line in kept] == [*range(len(kept))]
    assert len(kept) > 10
    assert len(kept) + report["lines"] == 100


def test_buffered_log_lines_are_flushed_on_exit():
    """The last log line often explains why the process exited."""
    reading, writing = os.pipe()
    with open(writing, "w") as stream, written_in_thread(stream) as lines:  # noqa: PTH123
        lines.write("the end\n")
    with open(reading) as log_shipper:  # noqa: PTH123
        assert log_shipper.read() == "the end\n"


def test_the_log_writer_thread_survives_a_closed_pipe():
    """Lines are lost once the reader has gone, but writing them raises no error."""
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "w") as stream, written_in_thread(stream) as lines:  # noqa: PTH123
        lines.write("lost\n")
    assert any(thread.name == "log" for thread in threading.enumerate())
