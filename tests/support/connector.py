"""`mnc serve` as a separate process, which tests may kill, freeze and query."""

import json
import os
import subprocess
from pathlib import Path

import httpx
from tests.injection.processes import freeze, thaw
from tests.support.forked import ForkedProcess
from tests.support.http_client import HTTP
from tests.support.leaks import leaks_in
from tests.support.waiting import wait_until

from mnc.support.quoting import printable_json

_INHERITED = ("PATH", "PYTHONPATH", "LOG_LEVEL")
"""The only variables that a connector inherits, because others may hold settings."""

_START_TIMEOUT_S = 30.0
_NOTICE_TIMEOUT_S = 60.0

_SETTINGS = {"RAFT_CLUSTER_SIZE": "1", "HTTP_HOST": "127.0.0.1", "HTTP_PORT": "0"}


class ConnectorProcess:
    """One run of `mnc serve`. Stopping or killing it checks for tracebacks, unless it `has_bugs`.

    Its log and its HTTP responses are searched for leaks.
    """

    def __init__(self, settings, *, log_path, command=None):
        """Start `command`, or else `mnc serve` with the resume tokens of newer MongoDB releases."""
        environ = {name: os.environ[name] for name in _INHERITED if name in os.environ}
        self.has_bugs = False
        self._log_path = log_path
        self._http_port = None
        self._settings = settings
        with log_path.open("wb") as log:
            environ = {**environ, **_SETTINGS, **settings}
            self._popen = (
                ForkedProcess(["serve"], env=environ, output=log.fileno(), errors=log.fileno())
                if command is None
                else subprocess.Popen(
                    command,
                    env=environ,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                )
            )

    @property
    def pid(self):
        return self._popen.pid

    @property
    def is_alive(self):
        """Whether the process runs; a frozen one does."""
        return self._popen.poll() is None

    # --- what it says ----------------------------------------------------------------------------

    def lines(self):
        lines = self.said().splitlines(keepends=True)
        # The last line may be incomplete, and an error for the terminal isn't JSON.
        complete = [line for line in lines if line.startswith("{") and line.endswith("\n")]
        return [json.loads(line) for line in complete]

    def log(self, event):
        return [line for line in self.lines() if line["event"] == event]

    def troubles(self):
        """Return the warnings and errors that it has logged so far.

        Whether a minor problem lasts long enough to be logged depends on the machine's speed. The
        tests' streams lack their flags on purpose.
        """
        lines = [it for it in self.lines() if it.get("severity", "critical") == "critical"]
        lines = [it for it in lines if it["event"] != "stream.flags_added"]
        return [line for line in lines if line["level"] in ("warning", "error")]

    def said(self):
        """Return its whole output, including lines that aren't log events."""
        return self._log_path.read_text()

    def wait_for_log(self, event, *, timeout_s=_START_TIMEOUT_S):
        def logged():
            lines = self.log(event)
            assert lines or self.is_alive, f"the connector ended: {self.said()}"
            return lines

        try:
            return wait_until(logged, timeout_s=timeout_s, what=f"the log line {event}")
        except AssertionError as error:
            error.add_note(f"its output ends with {self.said()[-2000:]!r}")
            raise

    def get(self, path):
        url = f"http://127.0.0.1:{self._wait_started()}{path}"
        try:
            answer = HTTP.get(url)
        except httpx.RemoteProtocolError:
            # The server closes a connection whose request it hasn't read within two seconds, and
            # a busy machine can stall either process for that long.
            answer = HTTP.get(url)
        may_show = path.startswith("/page.json") and "HTTP_SHOW_DOCUMENTS" in self._settings
        # Browsers and Prometheus read these answers; `mnc status` escapes what it prints of them.
        self._check_leaks(printable_json(answer.text), may_show_documents=may_show)
        return answer

    def reasons(self):
        answer = self.get("/readyz")
        reasons = answer.json()["reasons"]
        assert answer.status_code == (503 if reasons else 200)
        return reasons

    def wait_ready(self, *, timeout_s=_START_TIMEOUT_S):
        """Wait until `/readyz` answers 200. The timeout excludes the process's startup."""
        self._wait_started()
        wait_until(lambda: not self.reasons(), timeout_s=timeout_s, what="/readyz to answer 200")

    def wait_not_ready(self, reason, *, timeout_s=_NOTICE_TIMEOUT_S):
        """Wait until `/readyz` answers 503 and mentions `reason`. The timeout excludes startup."""
        self._wait_started()
        wait_until(
            lambda: any(reason in found for found in self.reasons()),
            timeout_s=timeout_s,
            what=f"/readyz to answer 503 because of {reason!r}",
        )

    def counted(self, count):
        """Return the sum of a count in `/status` over the collections."""
        return sum(lane[count] for lane in self.collections())

    def wait_for_more(self, events=1, *, count="events_published", timeout_s=20):
        """Wait until a counter in `/status` has grown by `events`."""
        enough = self.counted(count) + events
        wait_until(
            lambda: self.counted(count) >= enough,
            timeout_s=timeout_s,
            what=f"{count} to grow by {events}",
        )

    def collections(self):
        return self.get("/status").json()["collections"]

    @property
    def peak_rss_bytes(self):
        status = Path(f"/proc/{self._popen.pid}/status").read_text()
        (line,) = [line for line in status.splitlines() if line.startswith("VmHWM:")]
        return int(line.split()[1]) * 1024  # in kB, which are KiB

    # --- what is done to it ----------------------------------------------------------------------

    def run_for(self, seconds):
        """Let it run for a while, during which it must not exit."""
        try:
            code = self._popen.wait(seconds)
        except subprocess.TimeoutExpired:
            return
        raise AssertionError(f"it ended with {code}: {self.said()}")

    def kill(self):
        """Kill it, to simulate a crash. Idempotent."""
        self._popen.kill()
        self._popen.wait()
        self._check_log()

    def request_end(self):
        self._popen.terminate()

    def terminate(self):
        self.request_end()
        code = self._popen.wait(30)
        self._check_log()
        return code

    def pause(self):
        freeze(self._popen)

    def resume(self):
        thaw(self._popen)

    def _wait_started(self):
        if self._http_port is None:
            self._http_port = self.wait_for_log("service.started")[0]["http_port"]
        return self._http_port

    def _check_log(self):
        text = self.said()
        assert self.has_bugs or "Traceback" not in text, text
        self._check_leaks(text)

    def _check_leaks(self, text, **options):
        leaks = leaks_in(text, self._settings, **options)
        assert not leaks, leaks
