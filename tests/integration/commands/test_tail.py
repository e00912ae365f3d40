"""`mnc tail` and `StreamFollower`, which reads the stream for it, on a real JetStream."""

import json
import os
import signal
import time
from contextlib import closing, contextmanager

import pytest
import trio
from tests.support.forked import PipedProcess, run_mnc
from tests.support.jetstream import ask_jetstream, change_stream, create_stream, publish_message
from tests.support.servers import OLD_SERVERS

from mnc.errors import NatsError
from mnc.model import StreamSeq
from mnc.nats.connection.session import NatsSession
from mnc.nats.read.tail import StreamFollower

TIMEOUT_S = 120
"""For a whole test."""
FIRST = StreamSeq(1)
_MARKER = {"Nats-Marker-Reason": "MaxAge"}


def publish(server, subjects, payload=b"{}", headers=None):
    for subject in subjects:
        publish_message(server.url, subject, payload, headers)


@pytest.fixture
def stream(nats_server, stream_name):
    create_stream(nats_server.url, stream_name)
    yield stream_name
    ask_jetstream(nats_server.url, f"STREAM.DELETE.{stream_name}")


class Followed:
    """A follower with its session, and what it has returned."""

    def __init__(self, server, stream, start=FIRST):
        self.session = NatsSession([server.url], name="test")
        self.follower = StreamFollower(
            self.session, stream=stream, subject_filters=[f"{stream}.*.*.*"], start=start
        )
        self.sequences = []
        self.subjects = []

    async def read(self, count):
        while len(self.sequences) < count:
            await self.session.wait_connected()
            try:
                messages = await self.follower.next_batch()
            except NatsError:
                await trio.sleep(0.1)
                continue
            self.sequences += [message.stream_seq for message in messages]
            self.subjects += [message.subject for message in messages]


@pytest.fixture
async def follow(nursery):
    """Follow streams, from their first message on by default."""

    async def start(server, stream, start=FIRST):
        followed = Followed(server, stream, start)
        await nursery.start(followed.session.run)
        await followed.session.wait_connected()
        return followed

    with trio.fail_after(TIMEOUT_S):
        yield start
        nursery.cancel_scope.cancel()


async def in_thread(function, *arguments):
    await trio.to_thread.run_sync(lambda: function(*arguments))


async def test_the_stream_follower_returns_only_events_and_keeps_their_order(
    nats_server, stream, follow
):
    """`StreamFollower`, which reads the stream for `mnc tail`, skips bookkeeping messages.

    Those are mnc's position markers, and the placeholders that JetStream writes when a subject's
    last message is removed.
    """
    subjects = [f"{stream}.users.insert.{number}" for number in range(600)]
    await in_thread(publish, nats_server, [*subjects[:300], f"{stream}_position.users"])
    await in_thread(publish, nats_server, subjects, b"", _MARKER)
    await in_thread(publish, nats_server, subjects[300:])
    followed = await follow(nats_server, stream)
    await followed.read(600)
    assert followed.subjects == subjects


async def test_a_stream_follower_without_a_start_returns_only_events_published_after_it_opens(
    nats_server, stream, follow
):
    """`StreamFollower` reads the stream for `mnc tail`, which by default shows only new events."""
    await in_thread(publish, nats_server, [f"{stream}.users.insert.1"])
    followed = await follow(nats_server, stream, start=None)
    await followed.follower.open()
    await in_thread(publish, nats_server, [f"{stream}.users.insert.2"])
    await followed.read(1)
    assert followed.sequences == [2]


async def test_a_recreated_stream_is_read_from_its_beginning(nats_server, stream, follow):
    """The stream is deleted and recreated while the reader behind `mnc tail` is following it.

    Sequence numbers start at 1 again, so continuing from the last number would skip events.
    """
    await in_thread(publish, nats_server, [f"{stream}.users.insert.1"] * 2)
    followed = await follow(nats_server, stream)
    await followed.read(2)
    await in_thread(ask_jetstream, nats_server.url, f"STREAM.DELETE.{stream}")
    await in_thread(create_stream, nats_server.url, stream)
    await in_thread(publish, nats_server, [f"{stream}.users.insert.1"] * 3)
    await followed.read(5)
    assert followed.sequences == [1, 2, 1, 2, 3]


async def test_a_changed_creation_time_of_the_same_stream_causes_no_duplicates(
    start_own_nats, follow
):
    """`mnc tail` rereads a recreated stream, but a new creation time doesn't prove a recreation.

    Before 2.14.6, nats-server reports a new creation time for the same stream after a restart, a
    configuration update and another restart.
    """

    def restart(server):
        server.stop()
        return start_own_nats(server.data_dir, port=server.port, version=OLD_SERVERS[-1])

    def created():
        return ask_jetstream(server.url, "STREAM.INFO.cs")["created"]

    server = start_own_nats(version=OLD_SERVERS[-1])
    create_stream(server.url, "cs")
    publish(server, ["cs.users.insert.1"])
    followed, first_created = await follow(server, "cs"), created()
    await followed.read(1)
    server = restart(server)
    change_stream(server.url, "cs", max_age=3600 * 10**9)
    server = restart(server)
    assert created() != first_created
    publish(server, ["cs.users.insert.2"])
    await followed.read(2)
    assert followed.sequences == [1, 2]


async def test_cancelling_a_read_loses_no_messages(nats_server, stream, follow):
    """`StreamFollower`, which reads the stream for `mnc tail`, resumes after a cancelled read."""
    followed = await follow(nats_server, stream)
    for number in range(20):
        await in_thread(publish, nats_server, [f"{stream}.users.insert.{number}"])
        with trio.move_on_after(number * 0.0001):
            await followed.read(number + 1)
    await followed.read(20)
    assert followed.sequences == list(range(1, 21))


async def test_the_stream_follower_respects_the_consumer_limits_of_the_server_and_the_stream(
    start_own_nats, follow
):
    """`StreamFollower`, which reads the stream for `mnc tail`, adapts to low JetStream limits.

    With `max_request_batch` at 7 and `max_ack_pending` at 5, one consumer reads all 30 events.
    """
    server = start_own_nats(extra_config="jetstream { limits { max_request_batch: 7 } }")
    limits = {"max_ack_pending": 5, "inactive_threshold": 5 * 10**9}
    config = {"name": "cs", "subjects": ["cs.*.*.*"], "consumer_limits": limits}
    await in_thread(ask_jetstream, server.url, "STREAM.CREATE.cs", config)
    await in_thread(publish, server, ["cs.users.insert.1"] * 30)
    followed = await follow(server, "cs")
    await followed.read(30)
    info = await trio.to_thread.run_sync(ask_jetstream, server.url, "STREAM.INFO.cs")
    assert info["state"]["consumer_count"] == 1


async def test_the_stream_follower_resumes_without_a_gap_after_a_nats_crash(start_own_nats, follow):
    """`StreamFollower`, which reads the stream for `mnc tail`, returns every message once.

    One message after the crash has 12 MiB, more than the follower normally fetches at a time.
    """
    config = "max_payload: 16MB"
    server = start_own_nats(extra_config=config)
    await in_thread(create_stream, server.url, "cs")
    publish_some = [f"cs.users.insert.{number}" for number in range(300)]
    await in_thread(publish, server, publish_some)
    followed = await follow(server, "cs")
    await followed.read(256)
    await in_thread(server.kill)
    again = start_own_nats(server.data_dir, port=server.port, extra_config=config)
    await in_thread(publish, again, ["cs.users.insert.large"], bytes(12 * 1024 * 1024))
    await in_thread(publish, again, publish_some)
    await followed.read(601)
    assert followed.sequences == list(range(1, 602))


@contextmanager
def tail(server, stream, *arguments):
    """Run `mnc tail` with pipes; it is killed at the end."""
    environ = {"PATH": os.environ["PATH"], "NATS_SERVER_URL": server.url}
    process = PipedProcess("tail", *arguments, env={**environ, "NATS_STREAM_NAME": stream})
    with closing(process):
        yield process


def test_tail_prints_plain_lines_into_a_pipe(nats_server, stream):
    """Each event is one line with tabs; `--count` ends the command with success."""
    publish(nats_server, [f"{stream}.users.insert.1", f"{stream}.movies.delete.a%20b"])
    with tail(nats_server, stream, "--from", "start", "--count", "2") as process:
        output, errors = process.stdout.read(), process.stderr.read()
        process.wait(TIMEOUT_S)
    rows = [line.split("\t")[1:] for line in output.splitlines()]
    assert rows == [["users", "insert", "1", "-"], ["movies", "delete", "a b", "-"]]
    assert errors == ""
    assert process.returncode == 0


def test_tail_filters_by_collection_and_starts_at_a_given_sequence_number(nats_server, stream):
    """With `--json`, the matching event is printed as one JSON object."""
    publish(
        nats_server, [f"{stream}.{name}.insert.1" for name in ("users", "movies", "my%2Eusers")]
    )
    publish(nats_server, [f"{stream}.my%2Eusers.update.2"], b'{"documentKey":{"_id":2}}')
    options = ("--json", "--count", "1", "--collection", "my.users")
    with tail(nats_server, stream, *options, "--from", "4") as process:
        output = process.stdout.read()
        process.wait(TIMEOUT_S)
    assert json.loads(output) == {
        "subject": f"{stream}.my%2Eusers.update.2",
        "seq": 4,
        "operation": "update",
        "collection": "my.users",
        "id": 2,
        "lag_s": None,
        "headers": {},
        "payload": {"documentKey": {"_id": 2}},
    }


def test_tail_finds_the_events_from_before_the_subjects_changed(nats_server, stream_name):
    """`mnc tail --collection users` also reads the subjects that the collection used earlier.

    The collection's marker lists those subjects as wildcard filters. Here the old filter also
    matches an event of `movies`, which must not be printed.
    """
    stream = stream_name
    config = {"name": stream, "subjects": [f"{stream}.>", f"{stream}_position.*"]}
    assert "error" not in ask_jetstream(nats_server.url, f"STREAM.CREATE.{stream}", config)
    token = "82" + "0" * 16
    for name, subject in [("users", "shop.users"), ("movies", "shop.movies"), ("users", "users")]:
        change = {"_id": {"_data": token}, "operationType": "insert"}
        change |= {"ns": {"db": "shop", "coll": name}, "documentKey": {"_id": 7}}
        publish(nats_server, [f"{stream}.{subject}.insert.7"], json.dumps(change).encode())
    marker = {"token": token, "epoch": 0, "database": "shop", "earlier": [f"{stream}.shop.*.*.*"]}
    publish(nats_server, [f"{stream}_position.users"], json.dumps(marker).encode())
    options = ("--collection", "users", "--from", "start", "--until-now")
    with tail(nats_server, stream, *options) as process:
        output = process.stdout.read()
        process.wait(TIMEOUT_S)
    rows = [line.split("\t")[1:4] for line in output.splitlines()]
    assert rows == [["users", "insert", "7"]] * 2


def test_tail_waits_for_the_server_and_the_stream(start_own_nats):
    """While NATS is down or the stream is missing, the command prints what it is waiting for."""
    server = start_own_nats()
    server.kill()
    with tail(server, "cs", "--count", "1") as process:
        assert "waiting" in process.stderr.readline()
        again = start_own_nats(server.data_dir, port=server.port)
        assert "stream cs" in process.stderr.readline()
        create_stream(again.url, "cs")
        publish(again, ["cs.users.insert.1"])
        output = process.stdout.read()
        assert process.wait(TIMEOUT_S) == 0
    assert "\tinsert\t" in output


def test_tail_with_until_now_waits_for_nats_before_it_looks_up_a_documents_events(start_own_nats):
    """`mnc tail --until-now --id 1` is started while NATS is down, and prints the event later.

    The command must wait until it can read the markers, which list the subjects that each
    collection used in the past. Without that list, it could omit some of the document's events.
    """
    server = start_own_nats()
    create_stream(server.url, "cs")
    publish(server, ["cs.users.insert.1"])
    server.stop()
    with tail(server, "cs", "--from", "start", "--until-now", "--id", "1") as process:
        assert "waiting: NATS can't be reached" in process.stderr.readline()
        start_own_nats(server.data_dir, port=server.port)
        assert "\tinsert\t" in process.stdout.read()
        assert process.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_tail_exits_on_a_signal_without_a_traceback(nats_server, stream, number, code):
    """The exit code follows the shell convention: 130 for SIGINT and 143 for SIGTERM."""
    publish(nats_server, [f"{stream}.users.insert.1"])
    with tail(nats_server, stream, "--from", "start") as process:
        process.stdout.readline()
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) == code
        assert process.stderr.read() == ""


def test_tail_exits_quietly_when_its_output_pipe_is_closed(nats_server, stream):
    """`mnc tail | head -1` must exit even if no further event arrives."""
    publish(nats_server, [f"{stream}.users.insert.1"])
    with tail(nats_server, stream, "--from", "start") as process:
        process.stdout.readline()
        process.stdout.close()
        process.wait(TIMEOUT_S)
        assert process.stderr.read() == ""


def test_repeated_signals_do_not_keep_tail_from_exiting(nats_server, stream):
    """An impatient user presses Ctrl-C again while the connection is being closed."""
    publish(nats_server, [f"{stream}.users.insert.1"])
    with tail(nats_server, stream, "--from", "start") as process:
        process.stdout.readline()
        while process.poll() is None:
            process.send_signal(signal.SIGINT)
            time.sleep(0.02)
        assert process.returncode in {130, -signal.SIGINT}


def test_tail_exits_on_ctrl_c_while_its_output_pipe_is_full(nats_server, stream):
    """A blocked write to stdout must not keep the command from handling the signal."""
    publish(nats_server, [f"{stream}.users.insert.{number}" for number in range(200)], b"x" * 9000)
    with tail(nats_server, stream, "--from", "start", "--json") as process:
        process.stdout.readline()
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 130


def test_tail_rejects_an_invalid_from_option():
    process = run_mnc("tail", "--from", "yesterday", env={})
    assert process.returncode == 2
    assert "sequence of at least 1" in process.stderr


def test_tail_needs_no_mongodb_settings(start_own_nats, tmp_path):
    """The NATS settings suffice, and may come from a secret file or the TOML configuration."""
    server = start_own_nats(extra_config="authorization: {user: ann, password: secret}")
    secret_file = tmp_path / "url"
    secret_file.write_text(server.url.replace("nats://", "nats://ann:secret@"))
    toml_file = tmp_path / "mnc.toml"
    toml_file.write_text('nats_stream_name = "elsewhere"')
    environ = {"NATS_SERVER_URL_FILE": str(secret_file), "MNC_CONFIG": str(toml_file)}
    with closing(PipedProcess("tail", env=environ)) as process:
        assert "stream elsewhere" in process.stderr.readline()
