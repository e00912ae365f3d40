"""With the manual's permissions and inbox prefix, a client works, and reads no other inbox."""

import re
import subprocess
from contextlib import ExitStack

from tests.conformance.harness import consume, manual_permissions
from tests.conformance.services import TIMEOUT_S, install_program, worker_permissions
from tests.conformance.streams import LinkedStream
from tests.support.jetstream import ask_jetstream
from tests.support.manual import code_blocks, section
from tests.support.waiting import wait_until

__all__ = ["consume"]

_OPTIONS = section("permissions.md", "Set the inbox prefix")
_PREFIX = "_INBOX_mailer"


def _connect_as_mailer(language, source, url):
    """Add the user and the manual's option for the prefix to a program's call of `connect`."""
    option = re.search(rf"(?im)^\| {language} \| `(.*{_PREFIX}.*)` \|$", _OPTIONS)[1]
    if language == "javascript":
        arguments = f'"{url}", user: "mailer", pass: "mailer", {option}'
    else:
        arguments = f'"{url.replace("//", "//mailer:mailer@")}", {option}'
    return source.replace('"nats://127.0.0.1:4222"', arguments)


def test_workers_and_followers_need_only_their_own_inbox(
    start_own_nats, deploy, drivers, consume, tmp_path
):
    """The document is large, so the clients also read the object store."""
    users = {"mailer": worker_permissions(inbox=_PREFIX), "follower": manual_permissions(_PREFIX)}
    stream = LinkedStream(start_own_nats, deploy, users)
    workers = code_blocks("workers.md", "Run a worker")
    sources = dict(zip(("python", "javascript", "go"), workers, strict=True))

    def wait_for_each(condition, what):
        wait_until(lambda: all(map(condition, drivers)), timeout_s=TIMEOUT_S, what=what)

    with ExitStack() as cleanup:
        for language in drivers:
            source = sources[language].replace('"mailer"', f'"{language}"')
            source = _connect_as_mailer(language, source, stream.nats.url)
            command = install_program(drivers, language, "own_inbox", source)
            with (tmp_path / language).open("wb") as file:
                cleanup.callback(cleanup.enter_context(subprocess.Popen(command, stdout=file)).kill)
        wait_for_each(
            lambda name: ask_jetstream(stream.nats.url, f"CONSUMER.INFO.cs.{name}").get(
                "num_waiting"
            ),
            "the workers",
        )
        stream.insert([1], text="x" * 1_200_000)
        wait_for_each(
            lambda name: (tmp_path / name).read_text().startswith("insert 1"), "the change"
        )
    consume(stream.nats, user="follower", inbox=_PREFIX).run().expect("id", [1])
    assert "Violation" not in stream.nats.log_path.read_text()
    consume(stream.nats, user="follower").expect_error("permission_denied", naming=r"_INBOX\.")
