"""Settings that can have no effect are named, and those that have one are not."""

import pytest
from tests.stage.single_instance import watching

from mnc.config.idle_settings import idle_settings


@pytest.mark.parametrize(
    ("earlier", "later", "is_hidden"),
    [
        ("*", "outbox", True),
        ("orders", "orders", True),
        ("orders,users", "users,carts", True),
        ("*.*", "crm.user_*", True),
        ("*,!logs", "order_*", True),
        ("*,!a_1", "a_*,!a_1", True),
        ("outbox", "*", False),
        ("*,!outbox", "outbox", False),
        ("*,!order_1", "order_*", False),
        ("order_?", "order_*", False),
        ("user_*", "*_eu", False),
        ("*", "crm.users", False),
    ],
)
def test_a_section_is_hidden_if_an_earlier_one_matches_all_of_an_entry(earlier, later, is_hidden):
    settings = watching("*", collections=[{"match": earlier}, {"match": later}])
    assert ("never applies" in str(idle_settings(settings))) == is_hidden


@pytest.mark.parametrize(
    ("section", "is_unused"),
    [
        ({}, True),
        ({"nats_payload": "field:body"}, True),
        ({"nats_payload": "event"}, False),
        ({"nats_payload": "debezium"}, False),
        ({"mongo_query": {"a": 1}}, False),
        ({"mongo_pipeline": [{"$match": {"fullDocumentBeforeChange.a": 1}}]}, False),
        ({"nats_header_fields": "tenant"}, False),
        ({"nats_subject": "{stream}.{collection}.{field:tenant}"}, False),
        ({"mongo_watch_operations": "insert"}, False),
        ({"mongo_full_document_before_change": "off"}, False),
    ],
)
def test_required_pre_images_are_unused_unless_a_setting_reads_them(section, is_unused):
    settings = watching(
        "orders",
        nats_payload="document",
        mongo_full_document_before_change="required",
        collections=[{"match": "orders", **section}],
    )
    assert ("discards them" in str(idle_settings(settings))) == is_unused


@pytest.mark.parametrize(
    ("section", "remedy"),
    [
        ({}, "{partition:8:key}"),
        ({"nats_header_fields": "order.id:Key"}, "{partition:8:order.id}"),
        ({"nats_header_fields": "_id:key"}, None),
        ({"nats_header_fields": "type"}, None),
        ({"nats_subject": "{stream}.{collection}.{partition:8:key}"}, None),
        ({"nats_subject": "{stream}.{collection}.{id}"}, None),
        ({"mongo_watch_operations": "insert,replace"}, None),
    ],
)
def test_an_outboxs_key_is_unused_if_its_partitions_are_those_of_documents(section, remedy):
    """Without `:key`, the guide's worker would handle an order's messages in any order."""
    settings = watching(
        "outbox",
        nats_subject="{stream}.{collection}.{partition:8}",
        nats_header_fields="type,key",
        collections=[{"match": "outbox", "mongo_watch_operations": "insert", **section}],
    )
    assert [remedy in it.remedy for it in idle_settings(settings)] == ([True] if remedy else [])
