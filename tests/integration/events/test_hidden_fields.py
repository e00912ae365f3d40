"""The values of excluded and masked fields never leave `mnc serve`."""

import json
from typing import get_args

import pytest
from bson import Code, DBRef
from tests.support.deployment import TOKENS
from tests.support.jetstream import read_messages
from tests.support.waiting import wait_until

from mnc.model import Operation

pytestmark = pytest.mark.sample

_SECRET = "nobody-may-see-this"  # noqa: S105 - what the test looks for
_OVER_MAX_PAYLOAD = 1_100_000

_CARD = {"number": _SECRET, "valid": 2030}
_DOCUMENT = {
    "ssn": {"a": _SECRET},
    "address": {"street": _SECRET, "city": "Brno"},
    "cards": [_CARD, _CARD],
    "tags": [_SECRET, _SECRET],
    "partner": DBRef("people", 7, email=_SECRET),
    "rule": [Code("f", {"limit": _SECRET})],
}


def _set(field, value, within="$$ROOT"):
    """Return an expression that sets a field whose name contains `.` or `$`."""
    return {"$setField": {"field": {"$literal": field}, "input": within, "value": value}}


_UPDATES = [
    {"$set": {"ssn.a": f"{_SECRET}2"}},
    {"$set": {"address": {"street": f"{_SECRET}3", "city": "Praha"}}},
    {"$set": {"address.street": f"{_SECRET}4"}},
    {"$set": {"cards.0.number": f"{_SECRET}5"}},
    {"$push": {"cards": {"number": f"{_SECRET}6", "valid": 2031}}},
    {"$set": {"tags.1": f"{_SECRET}7"}},
    {"$push": {"tags": f"{_SECRET}8"}},
    [{"$set": {"tags": {"$slice": ["$tags", 1]}}}],
    {"$set": {"cards.$[].number": f"{_SECRET}9"}},
    {"$unset": {"ssn": ""}},
    {"$set": {"partner": DBRef("people", 8, email=_SECRET)}},
    [{"$replaceWith": _set("address.street", _SECRET)}],
    [{"$replaceWith": _set("ssn", _SECRET, _set("$id", 7, _set("$ref", "people")))}],
]


_INCLUDED = "address.street,address.city,cards,tags,partner.$ref,partner.$id,large"


@pytest.mark.parametrize(
    "removing",
    [
        {"MONGO_EXCLUDE_FIELDS": "ssn,partner.email"},
        {"MONGO_INCLUDE_FIELDS": _INCLUDED},
    ],
)
def test_excluded_and_masked_values_appear_in_no_output(deploy, removing):
    """Messages, HTTP responses, checkpoints and the log are searched for a secret value.

    The secret occurs in a snapshot, a validator, an index definition and many kinds of update.
    """
    deployment = deploy(
        collections=["users"],
        MONGO_SNAPSHOT="initial",
        MONGO_WATCH_OPERATIONS=",".join(get_args(Operation)),
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable",
        **removing,
        MONGO_MASK_FIELDS="address.street:redact,cards.number:hash,tags:redact,rule.limit:redact",
        MONGO_MASK_KEY="0123456789abcdef",
        LOG_LEVEL="debug",
    )
    users = deployment.db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    users.insert_one({"_id": 0, **_DOCUMENT})
    connector = deployment.start_ready()
    wait_until(lambda: connector.log("snapshot.completed"), what="the snapshot")
    deployment.db.command("collMod", "users", validator={"ssn": {"$ne": _SECRET}})
    deployment.db.command("collMod", "users", validator={})
    users.create_index("n", partialFilterExpression={"ssn": _SECRET})
    users.insert_one({"_id": 1, "large": "x" * _OVER_MAX_PAYLOAD, **_DOCUMENT})
    for update in _UPDATES:
        assert users.update_one({"_id": 0}, update).modified_count == 1
    users.replace_one({"_id": 0}, {"n": 1})
    users.delete_one({"_id": 1})
    count = len(_UPDATES) + 6
    wait_until(lambda: len(deployment.oracle.messages()) == count, what="all changes")
    messages = [
        message
        for stream in (deployment.stream, f"OBJ_{deployment.stream}_payloads")
        for message in read_messages(deployment.nats_url, stream)
    ]
    by_subject = {message.subject: message for message in messages}
    read = json.loads(by_subject[f"{deployment.stream}.users.read.0"].payload)["fullDocument"]
    assert read["address"] == {"street": "[redacted]", "city": "Brno"}
    assert [card["valid"] for card in read["cards"]] == [2030, 2030]
    assert read["partner"] == {"$ref": "people", "$id": 7}
    assert "ssn" not in read
    assert sum(len(message.payload) for message in messages) > _OVER_MAX_PAYLOAD
    pages = [connector.get(path).text for path in ("/status", "/metrics", "/readyz")]
    tokens = list(deployment.db[TOKENS].find())
    assert _SECRET not in repr((messages, pages, tokens, connector.said()))


def test_a_pipeline_that_blanks_shortens_or_removes_a_field_hides_the_original_everywhere(deploy):
    email = {"$cond": ["$fullDocument.consent", "$fullDocument.contact.email", "$$REMOVE"]}
    fields = {
        "contact": {"email": email},
        "password": None,
        "card": {"first": {"$substrCP": [{"$ifNull": ["$fullDocument.card", ""]}, 0, 2]}},
    }
    deployment = deploy(
        collections=["users"],
        MONGO_PIPELINE=json.dumps([{"$set": {"fullDocument": fields}}]),
        MONGO_FULL_DOCUMENT="required",
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="required",
    )
    users = deployment.db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    deployment.start_ready()
    for consent, value in (False, _SECRET), (True, "public"):
        users.insert_one({"_id": value[0], "consent": consent, "contact": {"email": value}})
        updated = {"contact.email": f"{value}2", "password": _SECRET, "card": _SECRET}
        users.update_one({"_id": value[0]}, {"$set": updated})
        users.delete_one({"_id": value[0]})
    wait_until(lambda: len(deployment.oracle.messages()) == 6, what="all changes")
    published = repr(read_messages(deployment.nats_url, deployment.stream))
    assert _SECRET not in published
    assert "public2" in published


@pytest.mark.setting("MONGO_INCLUDE_FIELDS")
def test_verify_compares_only_the_included_fields(deploy):
    """A field that MONGO_INCLUDE_FIELDS leaves out is not a difference for `mnc verify`."""
    deployment = deploy(collections=["users"], MONGO_INCLUDE_FIELDS="address.city")
    deployment.start_ready()
    deployment.db.users.insert_one({"_id": 0, **_DOCUMENT})
    assert deployment.run("verify").stdout == "users\tequal\t1 document\n"
    (message,) = deployment.oracle.messages()
    assert json.loads(message.payload)["fullDocument"] == {"_id": 0, "address": {"city": "Brno"}}
