"""A consumer that new settings cut off is named before and after the deploy, and no other is."""

import re

import pytest
from tests.support.jetstream import ask_jetstream
from tests.support.waiting import wait_until
from tests.support.worker import RunningWorker

pytestmark = pytest.mark.short_timers("watches")

_FILTERS = {
    "users": "cs.users.>",
    "inserts": "cs.users.insert.>",
    "exact": "cs.users.*.*",
    "deletes": "cs.users.delete.>",
    "all": "cs.>",
    "short": "cs.*.*.*",
    "movies": "cs.movies.>",
    "foreign": "cs.invoices.>",
    "tenant": "cs.acme.users.>",
    "letters": "cs_deadletter.users",
}
_OF_USERS = {"users", "inserts", "exact", "deletes", "short", "mailer"}
_SECTION = '[[collections]]\nmatch = "users"\n'
_IMAGES = 'mongo_full_document_before_change = "whenAvailable"\n'

_CHANGES = {
    "a section's stream": (_SECTION + 'nats_stream_name = "audit"', {*_OF_USERS, "all", "glob"}),
    "the whole stream": ('nats_stream_name = "new"', {*_OF_USERS, "all", "glob", "movies"}),
    "a tenant first": (
        _IMAGES + 'nats_subject = "{stream}.{field:tenant}.{collection}.{operation}.{id}"',
        {*_OF_USERS, "movies"},
    ),
    "partitions": (
        _SECTION + 'nats_subject = "{stream}.{collection}.{partition:4}.{operation}.{id}"',
        {"inserts", "exact", "deletes", "short"},
    ),
    "fewer operations": ('mongo_watch_operations = "insert"', {"deletes"}),
}


def _named(text):
    return set(re.findall(r"(?:worker|consumer) (\w+) of stream cs gets no new", text))


def _create(url, name, subject):
    config = {"durable_name": name, "filter_subject": subject, "ack_policy": "explicit"}
    request = {"stream_name": "cs", "config": config}
    assert "error" not in ask_jetstream(url, f"CONSUMER.CREATE.cs.{name}", request)


@pytest.fixture
def deployment(deploy, start_own_nats, tmp_path):
    """Provide a stopped connector whose stream has two workers and the consumers of _FILTERS."""
    (config := tmp_path / "mnc.toml").write_text("")
    made = deploy(nats_server=start_own_nats(), make_stream=False, MNC_CONFIG=str(config))
    made.stream = "cs"
    del made.settings["NATS_STREAM_NAME"]
    connector = made.start_ready()
    for name, subject in _FILTERS.items():
        _create(made.nats_url, name, subject)
    with RunningWorker(made) as mailer, RunningWorker(made, "glob", collection="u*"):
        made.db.users.insert_one({"_id": 1})
        mailer.wait_for([1])
    assert connector.terminate() == 0
    return made


@pytest.mark.parametrize("change", _CHANGES)
def test_only_the_consumers_that_lose_a_collection_are_reported(deployment, change, tmp_path):
    settings, expected = _CHANGES[change]
    (tmp_path / "mnc.toml").write_text(settings)
    checked = deployment.run("check")
    assert (checked.returncode, _named(checked.stdout)) == (0, expected)

    connector = deployment.start_ready()

    def reported():
        return _named(connector.get("/status").text)

    assert wait_until(reported, timeout_s=60, what="the problems") == expected
    assert connector.get("/readyz").is_success
    ask_jetstream(deployment.nats_url, "CONSUMER.DELETE.cs.deletes")
    wait_until(lambda: reported() == expected - {"deletes"}, timeout_s=60, what="one problem less")


def test_neither_a_pause_nor_another_connector_cuts_off_a_consumer(deployment):
    deployment.start_ready()
    assert deployment.run("pause", "users").returncode == 0
    assert not _named(deployment.run("check").stdout)
    deployment.settings["RAFT_CLUSTER_NAME"] = "audit"
    assert "give it its own NATS_STREAM_NAME" in deployment.run("check").stdout
    deployment.settings["NATS_STREAM_NAME"] = "audit"
    assert not _named(deployment.run("check").stdout)
