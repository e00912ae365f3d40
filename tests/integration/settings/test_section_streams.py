"""`[[collections]]` sections that publish to their own streams, on real servers."""

import json
from typing import NamedTuple

import pytest
from tests.integration.checking import run_check
from tests.support.checklist import CHECKLIST
from tests.support.deployment import DUPLICATE_WINDOW_S, TOKENS, Deployment
from tests.support.forked import run_mnc
from tests.support.jetstream import ask_jetstream, create_stream, read_messages
from tests.support.nats_cluster import NODES, NatsCluster
from tests.support.oracle import Oracle
from tests.support.waiting import wait_until

_LARGE_BYTES = 2_000_000
"""Over the server's max_payload."""


class _Split(NamedTuple):
    """A deployment that publishes `users` to the default stream and `pay_*` to a second stream."""

    deployment: Deployment
    stream: str
    """The name of the second stream."""
    oracle: Oracle
    """The oracle for `pay_in` in the second stream."""

    def ask(self, verb, **body):
        answer = ask_jetstream(self.deployment.nats_url, f"{verb}.{self.stream}", body)
        assert "error" not in answer, answer


@pytest.fixture
def split(deploy, tmp_path):
    path = tmp_path / "mnc.toml"
    made = deploy(
        collections=["users"], MONGO_WATCH_COLLECTIONS="users,pay_*", MNC_CONFIG=str(path)
    )
    stream = f"{made.stream}_pay"
    path.write_text(f'[[collections]]\nmatch = "pay_*"\nnats_stream_name = "{stream}"\n')
    create_stream(made.nats_url, stream, duplicate_window_s=DUPLICATE_WINDOW_S, retention=CHECKLIST)
    yield _Split(made, stream, made.new_oracle(collections=["pay_in"], stream=stream))
    made.kill()
    for name in (stream, f"OBJ_{stream}_payloads"):
        ask_jetstream(made.nats_url, f"STREAM.DELETE.{name}")


def test_two_streams_each_get_their_collections_events_exactly_once_across_a_crash(split):
    """Checkpoints, metrics and large payloads are also attributed to the right stream."""
    deployment = split.deployment
    connector = deployment.start_ready()
    with (
        deployment.writer(seed=71) as writer,
        deployment.writer(seed=72, collections=["pay_in"]) as other_writer,
    ):
        writer.wait_for_events(40)
        other_writer.wait_for_events(20)
        connector.kill()
        writer.wait_for_events(60)
        connector = deployment.start_ready()
        other_writer.wait_for_events(60)
    deployment.db["pay_in"].insert_one({"_id": "large", "blob": "x" * _LARGE_BYTES})
    report = split.oracle.report(timeout_s=20)
    assert report.is_exact, report
    assert report.expected == other_writer.events + 1
    status = connector.get("/status").json()
    assert status["stream"] == deployment.stream
    assert status["other_streams"] == {split.stream: {"mode": "atomic", "not_promised": []}}
    shown = connector.get("/metrics").text
    for stream in (deployment.stream, split.stream):
        assert f'mnc_publish_mode{{mode="atomic",stream="{stream}"}} 1.0' in shown
    deployment.finish(writer.events)
    of_collections = {"_id.stream": {"$exists": True}}
    documents = [document["_id"] for document in deployment.db[TOKENS].find(of_collections)]
    assert {document["collection"]: document["stream"] for document in documents} == {
        "": deployment.stream,
        "users": deployment.stream,
        "pay_in": split.stream,
    }
    assert len(documents) == 3
    changes = [json.loads(message.payload) for message in split.oracle.messages()]
    buckets = [change["payload"]["bucket"] for change in changes if "payload" in change]
    assert buckets == [f"{split.stream}_payloads"]


def test_dead_letters_are_retried_in_a_sections_stream_with_its_own_retention(
    deploy, start_own_nats, tmp_path
):
    """`mnc dead-letters retry` republishes a document whose collection has its own stream.

    A `[[collections]]` section gives `users` the stream `audit` and a maximum age. The command must
    accept `NATS_STREAM_NAME=audit` to select that stream, although `mnc serve` would reject that
    combination of settings.
    """
    path = tmp_path / "mnc.toml"
    path.write_text(
        '[[collections]]\nmatch = "users"\nnats_stream_name = "audit"\nnats_stream_max_age = "365d"'
    )
    deployment = deploy(
        nats_server=start_own_nats(), MNC_CONFIG=str(path), NATS_OVERSIZE="deadletter"
    )
    connector = deployment.start_ready()
    deployment.db.users.insert_one({"_id": "large", "blob": "x" * _LARGE_BYTES})
    wait_until(lambda: connector.counted("dead_letters"), timeout_s=30, what="the dead letter")
    deployment.db.users.update_one({}, {"$unset": {"blob": ""}})
    settings = deployment.settings | {"NATS_STREAM_NAME": "audit"}
    done = run_mnc("dead-letters", "retry", "--all", env=settings)
    assert (done.returncode, done.stdout) == (0, "users: published again\n"), done.stderr
    subjects = {it.subject for it in read_messages(deployment.nats_url, "audit")}
    assert "audit.users.read.large" in subjects
    assert "audit_deadletter.users" not in subjects


def test_dead_letters_explains_why_a_collection_has_none_in_the_default_stream(split):
    """Without the reason, a misspelled name or the wrong stream would look like an all-clear."""
    split.deployment.start_ready()
    for command in (["dead-letters"], ["dead-letters", "retry", "--all"]):
        elsewhere, misspelled, healthy = (
            split.deployment.run(*command, "--collection", name)
            for name in ("pay_in", "usres", "users")
        )
        assert f"set NATS_STREAM_NAME={split.stream}" in elsewhere.stderr
        assert "did you mean 'users'?" in misspelled.stderr
        default = split.deployment.stream
        assert healthy.stderr == f"mnc: there are no dead letters in stream {default}\n"
        assert {(it.returncode, it.stdout) for it in (elsewhere, misspelled, healthy)} == {(0, "")}


def test_dead_letters_says_that_it_takes_no_glob_even_if_the_glob_is_watched(split):
    for subcommand in ([], ["retry", "--all"], ["discard", "--all"]):
        done = split.deployment.run("dead-letters", *subcommand, "--collection", "pay_*")
        assert "this command takes collection names" in done.stderr


def test_tail_names_the_stream_of_a_collection_that_a_section_publishes_elsewhere(split):
    """If a collection has its own stream, `mnc tail` suggests setting NATS_STREAM_NAME to it.

    The command reads only the default stream, so without the hint, the empty output would look as
    if the collection had no events.
    """
    done = split.deployment.run("tail", "--from", "start", "--until-now", "--collection", "pay_in")
    assert done.stdout == ""
    assert f"set NATS_STREAM_NAME={split.stream}" in done.stderr


def test_a_sealed_stream_stalls_only_its_own_collections(split):
    """Collections of the other stream keep publishing, and the error names the sealed stream."""
    deployment = split.deployment
    deployment.db["pay_in"].insert_one({"_id": 0})  # so that discovery finds the collection
    config = ask_jetstream(deployment.nats_url, f"STREAM.INFO.{split.stream}")["config"]
    split.ask("STREAM.UPDATE", **{**config, "sealed": True})
    connector = deployment.start()
    connector.wait_not_ready(f"stream {split.stream} is sealed", timeout_s=30)
    connector.wait_for_log("capture.opened")
    with deployment.writer(seed=73) as writer:
        writer.wait_for_events(50)
    [reason] = [found for found in connector.reasons() if deployment.database in found]
    assert f"{deployment.database}.pay_in" in reason
    checked = run_check(deployment.settings, "--json")
    problems = [it for it in json.loads(checked.stdout)["findings"] if it["level"] == "problem"]
    assert [it["check"] for it in problems] == ["stream"]
    assert problems[0]["found"].startswith(f"stream {split.stream}: ")
    [position] = [it for it in json.loads(checked.stdout)["findings"] if it["check"] == "positions"]
    assert "users" in position["found"]
    deployment.finish(writer.events)


def test_the_deletion_of_a_per_collection_stream_is_reported(split):
    """If a collection's own stream is deleted while mnc is down, mnc reports `stream_lost`.

    The problem names only that collection. Its consumers may have missed events, so an operator
    needs to know.
    """
    deployment = split.deployment
    connector = deployment.start_ready()
    deployment.db["pay_in"].insert_one({"_id": 1})
    assert split.oracle.report(timeout_s=30).is_exact
    assert connector.terminate() == 0
    split.ask("STREAM.DELETE")
    connector = deployment.start_ready()

    def losses():
        problems = connector.get("/page.json?events=off").json()["troubles"]
        return [it["collections"] for it in problems if it["code"] == "stream_lost"]

    assert wait_until(losses, timeout_s=30, what="the loss") == [[f"{deployment.database}.pay_in"]]


@pytest.mark.nightly
def test_an_unavailable_stream_does_not_use_up_the_inflight_limit_of_another_stream(
    deploy, start_own_nats, tmp_path
):
    """PUBLISH_MAX_INFLIGHT_BATCHES, which is 1 here, applies to each stream separately.

    One stream's NATS server is frozen, so its batch stays unacknowledged. A collection that
    publishes to another stream must not wait for that batch.
    """
    cluster = NatsCluster(start_own_nats)
    path = tmp_path / "mnc.toml"
    path.write_text('[[collections]]\nmatch = "payments"\nnats_stream_name = "own"\n')
    deployment = deploy(
        nats_server=cluster,
        make_stream=False,
        collections=["users"],
        MONGO_WATCH_COLLECTIONS="users,payments",
        MNC_CONFIG=str(path),
        NATS_ACK_TIMEOUT_S="60",
        PUBLISH_MAX_INFLIGHT_BATCHES="1",
        SHUTDOWN_TIMEOUT_S="1",
    )
    create_stream(
        cluster.url,
        deployment.stream,
        duplicate_window_s=DUPLICATE_WINDOW_S,
        replicas=len(NODES),
    )
    create_stream(cluster.url, "own", duplicate_window_s=DUPLICATE_WINDOW_S)
    node = cluster.leader("own")
    other = next(name for name in NODES if name != node)
    cluster.lead(deployment.stream, other)
    connector = deployment.start_ready(NATS_SERVER_URL=cluster.server(other).url)
    cluster.freeze(node)
    deployment.db["payments"].insert_one({"_id": 1})
    wait_until(
        lambda: connector.counted("events_captured") == 1, timeout_s=10, what="the first event"
    )
    deployment.db["users"].insert_one({"_id": 1})
    wait_until(lambda: connector.counted("events_published") == 1, what="the other event")
    cluster.come_back(node)
    deployment.finish(1)
