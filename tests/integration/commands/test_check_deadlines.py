"""`mnc check` says what it had no time to examine, and its exit code doesn't depend on that."""

import json

import pytest
import trio
from pymongo import MongoClient
from tests.integration.checking import create_stream, run_check
from tests.support.jetstream import ask_jetstream

from mnc.commands.check import filters, nats, servers
from mnc.errors import SourceUnavailableError


async def _expire(*_, **__):
    """Take as long as the caller allows, by moving its deadline instead of waiting for it."""
    _SCOPES[trio.lowlevel.current_task()].cancel()
    await trio.lowlevel.checkpoint()


_SCOPES = {}


@pytest.fixture
def unknowns(settings, stream, monkeypatch):
    """Provide a function that runs the command, and returns the texts of its unknown findings."""
    move_on_at = trio.move_on_at

    def noted(deadline):
        scope = _SCOPES[trio.lowlevel.current_task()] = move_on_at(deadline)
        return scope

    monkeypatch.setattr(trio, "move_on_at", noted)
    url = settings["NATS_SERVER_URL"]
    create_stream(url, stream, subjects=[f"{stream}.>"])
    consumer = {"stream_name": stream, "config": {"durable_name": "all"}}
    assert "error" not in ask_jetstream(url, f"CONSUMER.CREATE.{stream}.all", consumer)
    with MongoClient(settings["MONGO_URI"]) as client:
        for name in ("a", "b", "c"):
            client.get_default_database()[name].insert_one({"ssn": 1})
    own = {
        "MONGO_WATCH_COLLECTIONS": "*",
        "MONGO_QUERY": '{"x": 1}',
        "MONGO_FULL_DOCUMENT": "updateLookup",
        "MONGO_EXCLUDE_FIELDS": "ssn",
    }

    def check():
        checked = run_check(settings | own, "--json", "--timeout", "60")
        assert checked.code == 0, checked.stdout
        findings = json.loads(checked.stdout)["findings"]
        return [it["found"] for it in findings if it["level"] == "unknown"], checked.stdout

    yield check
    _SCOPES.clear()


@pytest.mark.parametrize(
    ("owner", "step", "omitted"),
    [
        (servers, "watched_collections", "the collections that globs match"),
        (servers, "loss_findings", "the recorded losses"),
        (servers, "instance_findings", "what the running instances report"),
        (servers, "_probe_oplog", "whether the oplog reaches the positions"),
        (servers, "read_records", "whether the settings cut off consumers"),
        (filters.MongoFieldRecords, "read_reported", "the stored reports about fields"),
        (filters, "find_absent_paths", "whether the documents have the fields"),
        (nats.ConsumerLister, "all", "the consumers of stream"),
    ],
)
def test_each_step_that_runs_out_of_time_is_named(unknowns, monkeypatch, owner, step, omitted):
    monkeypatch.setattr(owner, step, _expire)
    found, _ = unknowns()
    assert any(f"there was no time to examine {omitted}" in it for it in found), found


def test_a_slow_sample_keeps_the_findings_so_far_and_names_the_rest(unknowns, monkeypatch):
    assert not any("examine" in it for it in unknowns()[0])
    find_misses = filters.find_misses

    def slow(connection, namespace, *more):
        if namespace.collection == "b":
            raise SourceUnavailableError("MongoDB doesn't answer in time")
        return find_misses(connection, namespace, *more)

    monkeypatch.setattr(filters, "find_misses", slow)
    found, printed = unknowns()
    assert "the filters of b, c could not be examined: MongoDB doesn't answer in time" in found
    assert "no sampled document of a, because" in printed
