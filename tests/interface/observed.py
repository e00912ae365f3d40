"""Find the parts of the interface that only a running connector shows.

These are exit codes, piped output, JSON, metrics, and the types of fields in the log. The scenario
puts a cluster of two instances into a steady state that fills as many fields as possible: one
collection has a dead letter, one is paused, and one has a slow snapshot and its own stream. It
always asks both instances, so that it doesn't matter which of them owns a collection.

Only record an item that a step causes and waits for. Any other item depends on the run's timing.
"""

import json
import os
import re
from contextlib import closing
from datetime import UTC, datetime

import httpx
from prometheus_client.parser import text_string_to_metric_families
from tests.interface.record import Interface
from tests.support.forked import PipedProcess, run_mnc
from tests.support.http_client import HTTP_OPTIONS
from tests.support.jetstream import change_stream
from tests.support.waiting import wait_until

PREFIXES = ("exit ", "http ", "json ", "logged ", "metric ", "piped ")

_ADMIN_TOKEN = "a token for this test"  # noqa: S105 - as it says

DEPLOYMENT = {
    "collections": ("users", "movies", "orders"),
    "make_stream": False,
    "HTTP_ADMIN_TOKEN": _ADMIN_TOKEN,
    "HTTP_SHOW_DOCUMENTS": "true",
    "MONGO_QUERY": '{"deletedAt": null}',
    "MONGO_FULL_DOCUMENT": "updateLookup",
    "NATS_OVERSIZE": "deadletter",
    "NATS_STREAM_MAX_AGE": "7d",
    "NATS_STREAM_MAX_BYTES": "100MiB",
    "NATS_STREAM_NAME": "cs",
    "RAFT_CLUSTER_SIZE": "2",
    "RAFT_ELECTION_TIMEOUT_S": "3",  # so that no collection moves on a busy machine
    "SHUTDOWN_TIMEOUT_S": "1",
}
"""The arguments of the fixture `deploy` for the scenario."""

_PLACEHOLDERS = {
    r"test_[0-9a-f]{12}": "shop",
    r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z": "<time.ms>",
    r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ": "<time>",
    r"^(caught up|[\d,.]+ (ms|s|min|h|days))$": "<duration>",
    r"^[0-9a-f-]{8,}$": "<id>",
    r"^(east|west)$": "<name>",
    r", (atomic|not found yet)$": ", <mode>",  # only the owner of a collection knows it
    r"^[\d,.]+ (B|[KMGT]iB)$": "<size>",
    r"\d[\d,]*": "N",
}
"""What differs from run to run in a cell of piped output."""

_PATIENT = ("--timeout", "60")

_LOGGED = (
    "admin.requested",
    "capture.opened",
    "cluster.entered",
    "lane.acquired",
    "lane.failed",
    "publish.dead_lettered",
    "rewind.began",
    "rewind.completed",
    "service.started",
    "service.stopped",
    "service.stopping",
    "snapshot.began",
    "snapshot.completed",
)
"""The events that occur in every run of the scenario."""


class Scenario:
    """Uses a deployment in all ways, and notes in `interface` what it answers."""

    def __init__(self, deployment, folder):
        self.interface = Interface()
        self._deployment = deployment
        self._folder = folder
        self._config = folder / "mnc.toml"
        self._instances = []

    def play(self):
        self._use_commands_before_the_start()
        self._start()
        started_at = datetime.now(UTC)
        self._write()
        self._read_the_stream()
        # The later rewinds by a second may have nothing to publish, and then log nothing.
        self._deployment.run("rewind", "movies", "--to", f"{started_at:%FT%TZ}")
        self._make_requests()
        for instance in self._instances:
            self._ask(instance)
        self._handle_dead_letters()
        self._cause_a_warning()
        self._fail()
        self._use_up()

    # --- the steps -------------------------------------------------------------------------------

    def _use_commands_before_the_start(self):
        self._run("--version")
        self._run("no-such-command")
        self._run("serve", case="wrong setting", LOG_LEVEL="loud")
        self._run("config", case="wrong setting", LOG_LEVEL="loud")
        self._run("config", rows=("HTTP_PORT", "LOG_FORMAT", "MONGO_MASK_KEY", "HTTP_ADMIN_TOKEN"))
        self._run("pause users", case="not watched yet")
        self._run("pause unknown", case="not in the settings")
        self._run("migrate", prose_from=2)
        self._config.write_text('[[collections]]\nmatch = "orders"\nnats_stream_name = "orders"\n')
        self._deployment.settings["MNC_CONFIG"] = str(self._config)
        self._run("config --json")
        self._run("migrate", case="several streams")

    def _start(self):
        self._deployment.db["orders"].insert_many({"_id": number} for number in range(1000))
        self._deployment.db["users"].insert_one({"_id": "unpublished"})
        self._instances = [
            self._deployment.start(RAFT_NODE_NAME=name, RAFT_LOG_PATH=str(self._folder / name))
            for name in ("east", "west")
        ]
        self._wait_for_states(users="capturing", movies="capturing", orders="capturing")

    def _write(self):
        self._deployment.db["movies"].insert_one({"_id": "up"})
        self._deployment.db["users"].insert_one({"_id": "ada"})
        self._deployment.db["users"].insert_many({"_id": it, "text": "x" * 2**21} for it in "xy")
        wait_until(lambda: self._total("dead_letters") == 2, timeout_s=60, what="the dead letters")
        wait_until(lambda: self._total("events_checkpointed") == 4, what="the checkpoints")

    def _read_the_stream(self):
        self._run("check", *_PATIENT, prose_from=3)
        self._run("check --json", *_PATIENT)
        self._run("preview movies", rows=("cs.",))
        self._run("preview movies --json", opaque=(".payload",))
        for form in ("", " --json"):
            self._run(f"tail --from start --until-now{form}", opaque=(".payload",))
            self._run(f"dead-letters{form}", prose_from=5)
            self._run(f"verify movies{form}", case="equal")
            self._run(f"verify users{form}", case="different", prose_from=3)

    def _make_requests(self):
        for form in ("", " --json"):
            self._run(f"resume movies{form}")
            self._run(f"rewind movies --ago 1s{form}")
            self._run(f"snapshot movies --wait{form}")
            self._run(f"snapshot movies --status{form}", case="idle")
            self._run(f"snapshot movies --cancel --wait{form}")
            self._run(f"pause movies{form}")
            self._run(f"pause movies --no-wait{form}")
            self._run(f"verify movies{form}", case="paused", prose_from=2)
        self._run("snapshot orders --documents-per-s 1")
        self._wait_for_states(users="capturing", movies="paused", orders="copying")
        wait_until(
            lambda: "of about" in self._deployment.run("snapshot", "orders", "--status").stdout,
            what="the first documents of the snapshot",
        )
        self._run("snapshot orders --status", case="copying")
        self._run("snapshot orders --status --json", case="copying")

    def _ask(self, instance):
        url = instance.get("/").url
        options, prose = ("--url", str(url), *_PATIENT), {"longest stall": 2, "warning": 2}
        wait_until(lambda: _has_measured(instance), timeout_s=90, what="the size of the streams")
        # The state is unknown if the other instance takes more than a second to answer.
        wait_until(
            lambda: "\tunknown\t" not in self._run("status", *options, prose_from=prose),
            what="an answer with the collections of both instances",
        )
        self._run("status --json", *options)
        with httpx.Client(
            base_url=url, headers={"Sec-Fetch-Site": "same-origin"}, **HTTP_OPTIONS
        ) as client:
            self._note_http(client.post("/sign-in", json={"token": "wrong"}), case="wrong token")
            self._note_http(client.post("/sign-in", json={"token": _ADMIN_TOKEN}))
            action = {"action": "pause", "collection": "movies"}
            self._note_http(client.post("/actions", json=action))
            self._note_http(client.get("/", headers={"Accept": "text/html"}), case="browser")
            for path in ("", "health", "livez", "readyz", "status", "unknown"):
                self._note_http(client.get(f"/{path}"))
            self._note_http(client.get("/metrics"))
            self._note_http(client.post("/sign-out", json={}))
        wait_until(
            lambda: "mnc_problem_subjects{" in instance.get("/metrics").text,
            what="the dead letters among the metrics of problems",
        )
        self._note_metrics(instance.get("/metrics").text)

    def _handle_dead_letters(self):
        self._deployment.db["users"].update_one({"_id": "x"}, {"$unset": {"text": ""}})
        self._run("dead-letters retry --all --json", case="one fails again")
        self._run("dead-letters retry --all", case="one fails again")
        self._run("dead-letters discard --all")
        self._run("dead-letters discard --all --json")

    def _cause_a_warning(self):
        """Change a setting that needs a restart: a problem of an instance, not of a collection."""
        edited = self._config.with_suffix(".new")
        edited.write_text(f"publish_max_inflight_batches = 3\n{self._config.read_text()}")
        edited.replace(self._config)
        for instance in self._instances:
            instance.wait_for_log("settings.need_restart")
            self._note_http(instance.get("/status"))

    def _fail(self):
        """Let a lane fail, because its stream rejects large events, and stop the instances."""
        change_stream(self._deployment.nats_url, "cs", max_msg_size=1000)
        self._deployment.db["users"].insert_one({"text": "x" * 2000})
        (owner,) = wait_until(
            lambda: [it for it in self._instances if it.log("lane.failed") and it.reasons()],
            timeout_s=60,
            what="the failure",
        )
        self._note_http(owner.get("/readyz"), case="not ready")
        self._note_http(owner.get("/status"))
        url = str(owner.get("/").url)
        self._run("status", "--url", url, *_PATIENT, case="not ready", rows=("instance\tready",))
        for instance in self._instances:
            self.interface.add("exit mnc serve (SIGTERM)", instance.terminate())
            for line in instance.lines():
                if line["event"] in _LOGGED:
                    self.interface.add_json(f"logged {line['event']}", line)

    def _use_up(self):
        ports = [word for it in ("mongo", "nats", "http") for word in (f"--{it}-port", "0")]
        arguments = ("up", "--demo", "--data-dir", str(self._folder / "up"), *ports)
        with closing(PipedProcess(*arguments, env={"PATH": os.environ["PATH"]})) as process:
            for line in process.stdout:
                if "\t" in line:
                    self.interface.add("piped mnc up: columns of an event", line.count("\t") + 1)
                    break
                if variables := re.findall(r"\b([A-Z_]+)=", line):
                    self.interface.add(f"piped mnc up: export {' '.join(variables)}")
            process.terminate()
            self.interface.add("exit mnc up (SIGTERM)", process.wait(60))

    # --- what the steps share --------------------------------------------------------------------

    def _total(self, count):
        return sum(lane[count] or 0 for it in self._instances for lane in it.collections())

    def _wait_for_states(self, **states):
        """Wait until the collections are spread over both instances, and both know their states."""

        def is_steady(instance):
            status = instance.get("/status").json()
            own, others = status["collections"], status["other_collections"]
            found = {it["collection"].partition(".")[2]: it["state"] for it in (*own, *others)}
            votes = [member["votes"] for member in status["cluster"].get("members", ())]
            return own and others and found == states and votes == [True, True] and status["ready"]

        wait_until(lambda: all(map(is_steady, self._instances)), timeout_s=60, what=str(states))

    def _run(self, command, *arguments, case="", rows=("",), prose_from=None, opaque=(), **environ):
        """Run a command, and note its exit code and its output. Return the output.

        Only the lines that begin with one of `rows` are noted. Sentences for people aren't part of
        the interface: `prose_from` is the index of their first column, or maps the second cell of a
        row to that index.
        """
        if command.startswith("verify"):
            arguments = ("--state-dir", str(self._folder / "verify"))
        done = run_mnc(*command.split(), *arguments, env=self._deployment.settings | environ)
        assert "Traceback" not in done.stderr, done.stderr
        name = f"mnc {command}{f' ({case})' if case else ''}"
        self.interface.add(f"exit {name}", done.returncode)
        if "--json" in command:
            is_indented = done.stdout.startswith("{\n")
            values = [*map(json.loads, [done.stdout] if is_indented else done.stdout.splitlines())]
            for value in values:
                self.interface.add_json(f"json {name}", value, opaque=opaque)
            return done.stdout
        for line in done.stdout.splitlines():
            if line.startswith(rows):
                self.interface.add(f"piped {name}: {_row(line, prose_from)}")
        return done.stdout

    def _note_http(self, response, case=""):
        name = f"{response.request.method} {response.url.path}{f' ({case})' if case else ''}"
        content_type = response.headers["Content-Type"]
        self.interface.add(f"http {name}", f"{response.status_code} {content_type}")
        if content_type == "application/json":
            self.interface.add_json(f"json {name}", response.json())

    def _note_metrics(self, text):
        for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE):
            if not name.endswith("_created"):
                self.interface.add(f"metric {name}", kind)
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                # `declared.py` has the labels of the metrics for each collection.
                if "collection" not in sample.labels and not sample.name.endswith("_created"):
                    for label in sample.labels:
                        self.interface.add(f"metric {sample.name} label {label}")


def _has_measured(instance):
    ages = [each["oldest_event_age_s"] for each in instance.get("/status").json()["streams"]]
    return len(ages) == 2 and None not in ages


def _row(line, prose_from):
    """Return a line of piped output with placeholders, and with ` | ` for each tab."""
    cells = line.split("\t")
    if isinstance(prose_from, dict):
        prose_from = prose_from.get(cells[1])
    if "hint" in cells[1:2]:
        prose_from = 2
    if cells[0] in {"ok", "unknown", "warning"}:  # a finding, which depends on the machine
        cells[0] = "<level>"
    shown = [_cell(cell) for cell in cells[:prose_from]]
    if cells[0] == "streams":  # the forecast is missing until the stream has grown for a while
        shown = [cell.replace("-", "<duration>") for cell in shown]
    return " | ".join([*shown, "<text>"] if len(shown) < len(cells) else shown).rstrip()


def _cell(text):
    for pattern, placeholder in _PLACEHOLDERS.items():
        text = re.sub(pattern, placeholder, text)
    return text
