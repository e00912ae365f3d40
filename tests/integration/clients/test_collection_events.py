"""The manual's first programs handle the events that aren't about a document."""

import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

from mnc_client.change import ACTIONS
from tests.conformance.services import TIMEOUT_S, install_program, start_stream
from tests.support.manual import code_blocks
from tests.support.sinks import OPERATIONS
from tests.support.waiting import wait_until

__all__ = ["start_stream"]

_ROOT = Path(__file__).parents[3]
_PUBLISHED = [
    *("insert", "drop"),
    *("rename", "snapshotBegin", "read", "snapshotEnd"),
    *("rename", "insert", "drop", "dropDatabase", "insert"),
]
_HANDLED = [it for it in _PUBLISHED if not it.startswith("snapshot")]


def _publish_every_kind(stream):
    """Publish `_PUBLISHED` for `users`. All these ids are in the partition 0."""
    database, users = stream.deployment.db, stream.users

    def wait_for(operation, count=1):
        wait_until(lambda: _operations(stream).count(operation) == count, what=operation)

    users.insert_one({"_id": 4})
    users.drop()
    database.staging.insert_one({"_id": 5})
    database.staging.rename("users")
    wait_until(lambda: _operations(stream)[-2:] == ["read", "snapshotEnd"], what="the snapshot")
    users.rename("former")
    users.insert_one({"_id": 6})
    database.client.drop_database(database)
    wait_for("dropDatabase")
    users.insert_one({"_id": 7})
    wait_for("insert", 3)


def _operations(stream):
    return [it.subject.split(".")[3] for it in stream.events()]


def _programs(published):
    """Yield each program's language, its source, and the first word of each line that it prints."""
    workers = code_blocks("workers.md", "Run a worker")
    for language, source in zip(("python", "javascript", "go"), workers, strict=True):
        from_start = re.sub(r'(?i), "?from_?now"?: true', "", source)
        yield language, from_start, ["insert"] * 3
    yield "python", code_blocks("nats-consumers.md", "Read with a durable consumer")[0], _HANDLED
    tutorial = (_ROOT / "docs" / "tutorial.md").read_text().replace('"shop"', '"cs"')
    mailer, indexer = re.findall(r"cat >\w+\.py <<'END'\n(.*?)END\n", tutorial, re.DOTALL)
    yield "python", mailer.replace('"customers"', '"users"'), ["insert"] * 3
    yield (
        "python",
        indexer.replace('"orders", "payments"', '"users"'),
        [ACTIONS[it] for it in published],
    )


def test_each_program_gets_past_drops_renames_and_snapshots(start_stream, drivers, tmp_path):
    """The mailers react only to inserts. The README has an excerpt of the one in Python."""
    stream = start_stream(
        MONGO_WATCH_OPERATIONS=OPERATIONS,
        MONGO_SNAPSHOT="when_needed",
        NATS_SUBJECT="{stream}.{collection}.{partition:2}.{operation}.{id}",
    )
    _publish_every_kind(stream)
    published, url = _operations(stream), stream.nats.url
    assert published[-len(_PUBLISHED) + 2 :] == _PUBLISHED[2:]

    with ExitStack() as cleanup:

        def printed(language, source, name, count, *arguments):
            source = source.replace("nats://127.0.0.1:4222", url).replace('"mailer"', f'"{name}"')
            command = [*install_program(drivers, language, name, source), *arguments]
            output, environ = tmp_path / name, os.environ | {"NATS_SERVER_URL": url}
            with output.open("wb") as file:
                process = cleanup.enter_context(subprocess.Popen(command, stdout=file, env=environ))
            cleanup.callback(process.kill)
            wait_until(
                lambda: output.read_text().count("\n") >= count or process.poll() is not None,
                timeout_s=TIMEOUT_S,
                what=f"the output of {name}",
            )
            return [line.split()[0] for line in output.read_text().splitlines()]

        for number, (language, source, expected) in enumerate(_programs(published)):
            if language in drivers:
                words = printed(language, source, f"manual{number}", len(expected))
                assert sorted(words) == sorted(expected)  # some of them run concurrently
        shared = (_ROOT / "examples" / "python" / "share_orders.py").read_text()
        shared = shared.replace('"orders"', '"users"')
        subjects = printed("python", shared, "shared", len(published), url, "0", "2")
        assert [it.split(".")[3] for it in subjects] == published
