"""Every setting that a section may have takes effect there, and only there.

For each row, `mnc serve` watches two collections, of which one has a section with the setting. Both
get the same writes, and must show different results.
"""

import json
import re
from collections.abc import Callable
from typing import NamedTuple

import pytest
from tests.faults.test_lost_history import forget
from tests.support.connector import ConnectorProcess
from tests.support.deployment import Deployment
from tests.support.jetstream import ask_jetstream, read_messages
from tests.support.nats_cluster import NatsCluster
from tests.support.waiting import wait_until

from mnc.config.collection import Section

_NAMES = ("inside", "outside")
_ADA = {"_id": "ada", "age": 36, "ssn": "7"}
_OWN_STREAM = {"nats_stream_name": "own"}


class _Collection(NamedTuple):
    """A watched collection that had one document at the start. Its methods write and observe."""

    deployment: Deployment
    connector: ConnectorProcess
    name: str

    def ask(self, verb):
        return ask_jetstream(self.deployment.nats_url, verb)

    def streams(self):
        return self.ask("STREAM.NAMES")["streams"]

    def messages(self):
        streams = {"cs", "own"}.intersection(self.streams())
        stored = (it for name in streams for it in read_messages(self.deployment.nats_url, name))
        return [it for it in stored if self.name in it.subject and "_position" not in it.subject]

    def changes(self):
        """Insert, update and delete a document, and return all messages."""
        collection = self.deployment.db[self.name]
        collection.insert_one(_ADA)
        collection.update_one(_ADA, {"$inc": {"age": 1}})
        collection.delete_one({"_id": "ada"})
        wait_until(lambda: any(".delete." in it.subject for it in self.messages()), what="events")
        return self.messages()

    def operations(self):
        return {it.subject.split(".")[2] for it in self.changes()}

    def message(self, operation="insert"):
        return next(it for it in self.changes() if f".{operation}." in it.subject)

    def payload(self, operation="insert"):
        return json.loads(self.message(operation).payload)

    def document(self):
        return self.payload()["fullDocument"]

    def stream(self):
        """Return the configuration of the stream that gets the events."""
        return self.ask(f"STREAM.INFO.{self.message().subject.partition('.')[0]}")["config"]

    def has_snapshot(self):
        self.connector.wait_for_log("snapshot.completed")
        return "read" in self.operations()

    def has_bucket(self):
        wait_until(lambda: any(it.startswith("KV_") for it in self.streams()), what="a bucket")
        return f"KV_{self.name}" in self.streams()

    def fate(self, **fields):
        """Insert a document, and return "stopped" or the first token of its message's subject."""

        def outcome():
            remedy = re.compile(rf"\.{self.name} .*(MONGO_ON_HISTORY_LOST|PUBLISH_ON_POISON)")
            if any(map(remedy.search, self.connector.reasons())):
                return "stopped"
            return next((it.subject.partition(".")[0] for it in self.messages()), None)

        self.deployment.db[self.name].insert_one(fields)
        return wait_until(outcome, what="a message or a stop")


class _Row(NamedTuple):
    value: object
    observe: Callable[[_Collection], object]
    inside: object
    outside: object
    top_level: dict | None = None
    """Other settings, for both collections."""


_ROWS = {
    "mongo_watch_operations": _Row(
        ["delete"], _Collection.operations, {"delete"}, {"insert", "update", "delete"}
    ),
    "mongo_full_document": _Row(
        "off", lambda it: "fullDocument" in it.payload("update"), False, True
    ),
    "mongo_full_document_before_change": _Row(
        "required", lambda it: it.payload("update").get("fullDocumentBeforeChange"), _ADA, None
    ),
    "mongo_query": _Row(
        '{"age": 0}',
        lambda it: "insert" in it.operations(),
        False,
        True,
        {"MONGO_FULL_DOCUMENT": "updateLookup"},
    ),
    "mongo_watch_updates_of": _Row(["ssn"], lambda it: "update" in it.operations(), False, True),
    "mongo_ignore_updates_of": _Row(["age"], lambda it: "update" in it.operations(), False, True),
    "mongo_pipeline": _Row(
        '[{"$set": {"fullDocument.age": 0}}]', _Collection.document, _ADA | {"age": 0}, _ADA
    ),
    "mongo_include_fields": _Row(["age"], _Collection.document, {"_id": "ada", "age": 36}, _ADA),
    "mongo_exclude_fields": _Row(["ssn"], _Collection.document, {"_id": "ada", "age": 36}, _ADA),
    "mongo_mask_fields": _Row(["ssn:redact"], lambda it: it.document()["ssn"] == "7", False, True),
    "mongo_snapshot": _Row("initial", _Collection.has_snapshot, True, False),
    "mongo_on_history_lost": _Row("now", _Collection.fate, "cs", "stopped"),
    "nats_stream_name": _Row("own", lambda it: it.stream()["name"], "own", "cs"),
    "nats_stream_max_age": _Row("1h", lambda it: it.stream()["max_age"], 3600 * 10**9, 0),
    "nats_stream_max_bytes": _Row("64MiB", lambda it: it.stream()["max_bytes"], 2**26, -1),
    "nats_stream_replicas": _Row(1, lambda it: it.stream()["num_replicas"], 1, 3),
    "nats_payload": _Row("document", lambda it: it.payload() == _ADA, True, False),
    "nats_cloudevents": _Row(True, lambda it: "ce-id" in it.message().headers, True, False),
    "nats_header_fields": _Row(["age:Age"], lambda it: it.message().headers.get("Age"), "36", None),
    "nats_kv_bucket": _Row(
        "{collection}",
        _Collection.has_bucket,
        True,
        False,
        {"NATS_PAYLOAD": "document", "MONGO_SNAPSHOT": "when_needed"},
    ),
    "nats_subject": _Row(
        "{stream}.{collection}.{operation}.all",
        lambda it: it.message().subject,
        "cs.inside.insert.all",
        "cs.outside.insert.ada",
    ),
    "nats_oversize": _Row(
        "deadletter", lambda it: it.fate(text="x" * 2**21), "cs_deadletter", "cs"
    ),
    "publish_on_poison": _Row(
        "stop",
        _Collection.fate,
        "stopped",
        "cs_deadletter",
        {"NATS_PAYLOAD": "document", "MONGO_PIPELINE": '[{"$unset": "fullDocument"}]'},
    ),
}


@pytest.mark.sample
def test_every_per_collection_setting_has_a_test_case():
    """Each setting allowed in a `[[collections]]` config section must be in this file's `_ROWS`.

    That table drives the test that a section's value takes effect, so no new setting goes untested.
    """
    assert _ROWS.keys() == Section.model_fields.keys() - {"match"}
    assert all(row.inside != row.outside for row in _ROWS.values())


@pytest.mark.parametrize("setting", _ROWS)
def test_a_setting_in_a_collections_section_applies_only_to_matching_collections(
    deploy, start_own_mongod, start_own_nats, tmp_path, setting
):
    """A `[[collections]]` section of the TOML file overrides a setting for one of two collections.

    The collection that the section doesn't match must behave as if the section didn't exist.
    """
    row, config = _ROWS[setting], tmp_path / "mnc.toml"
    section = {"match": "inside", setting: row.value}
    if setting.startswith("nats_stream_"):  # the collections of a stream share its limits
        section = _OWN_STREAM | section
    lines = (f"{name} = {json.dumps(value)}" for name, value in section.items())
    config.write_text("\n".join(["[[collections]]", *lines]))
    forgetful = None
    if setting == "mongo_on_history_lost":
        forgetful = start_own_mongod(oplog_size_mb=8, extra_args=("--syncdelay", "1"))
    is_replicated = setting == "nats_stream_replicas"
    deployment = deploy(
        mongod=forgetful,
        nats_server=NatsCluster(start_own_nats) if is_replicated else start_own_nats(),
        collections=_NAMES,
        make_stream=False,
        MNC_CONFIG=str(config),
        NATS_STREAM_NAME="cs",
        **row.top_level or {},
    )
    for name in _NAMES:
        deployment.db.create_collection(name, changeStreamPreAndPostImages={"enabled": True})
        deployment.db[name].insert_one({"_id": "old"})
    connector = deployment.start_ready()
    if forgetful:
        connector.kill()
        forget(forgetful)
        connector = deployment.start()
        connector.wait_for_log("position.renewed")
        # Until the collection captures again, /readyz still shows the error that it had.
        wait_until(lambda: ".inside " not in str(connector.reasons()), what="its recovery")
    found = [row.observe(_Collection(deployment, connector, name)) for name in _NAMES]
    assert found == [row.inside, row.outside]
