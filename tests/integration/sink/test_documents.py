"""The sink's fast way from a message to Postgres gives the same values as the ordinary one."""

import json

import psycopg
import pytest
from mnc_client.decoding import to_change
from mnc_postgres import arrays
from mnc_postgres.documents import document_of
from nats.aio.msg import Msg

_EVENT = (
    '{"_id":{"_data":"82"},"operationType":"%s","documentKey":{"_id":%s},"fullDocument":%s,'
    '"fullDocumentBeforeChange":{"fullDocument":{"old":1}}}'
)


def _change(payload, headers=None):
    message = Msg(None, "cs.users.insert.1", headers={"Mnc-Previous": "0"} | (headers or {}))
    return to_change(message, payload.encode())


@pytest.mark.parametrize(
    "document",
    [
        '{"_id":1,"price":1.50,"large":1e400,"city":"Zürich"}',
        r'{"_id":1,"text":"},\"x\":\u0000\\","fullDocument":{"inner":[{}]}}',
        r'{"_id":1,"half":"\ud800"}',
        '{"_id":1,"n":NaN}',
        "{}",
    ],
)
def test_an_events_document_keeps_its_exact_text(document):
    assert document_of(_change(_EVENT % ("insert", 1, document))) == document.encode()


def test_a_field_called_full_document_is_not_taken_for_the_document():
    document = '{"_id":{"a":1,"fullDocument":{"b":2}},"fullDocument":{"c":3}}'
    key = json.dumps(json.loads(document)["_id"], separators=(",", ":"))
    event = _change(_EVENT % ("insert", key, document))
    plain = _change(document, {"ce-type": "mongodb.insert"})
    assert document_of(event) == document_of(plain) == document.encode()


def test_a_delete_has_no_document_even_if_a_pipeline_has_added_one():
    assert document_of(_change(_EVENT % ("delete", 1, '{"_id":1}'))) is None


@pytest.mark.parametrize(
    ("pack", "kind", "values"),
    [
        (arrays.texts, "text", ["", None, 'Zü"rich\\', "NULL", "🙂" * 20_000]),
        (arrays.bigints, "bigint", [0, -1, 2**63 - 1]),
        (arrays.booleans, "boolean", [True, False]),
    ],
)
def test_postgres_reads_a_packed_array(postgres, pack, kind, values):
    with psycopg.connect(postgres.url()) as connection:
        for each in values, values[:1], []:
            found = connection.execute(f"select %b::{kind}[]", [pack(each)]).fetchall()
            assert found == [(each,)]
