"""The report of missing images agrees with the options of the collection's change stream."""

import pytest
from tests.stage.single_instance import watching

from mnc.config.change_streams import CaptureOptions
from mnc.model import Namespace
from mnc.mongo.filters.images import effect_of_missing_images, wants_images
from mnc.problems import Kind

_POST = {"mongo_full_document": "required"}
_PRE = {"mongo_full_document_before_change": "required"}
_QUERY = {"mongo_query": {"status": "paid"}}
_TENANTS = {"nats_subject": "{stream}.{tenant:org}.{collection}.{operation}.{id}"} | _POST | _PRE
_ONLY_INSERTS = {"mongo_pipeline": [{"$match": {"operationType": "insert"}}]}

_OPTIONAL_POST = {"mongo_full_document": "whenAvailable"}
_OPTIONAL_PRE = {"mongo_full_document_before_change": "whenAvailable"}


def _users(operations, others):
    """Return the settings of a collection, and the options of its change stream."""
    settings = watching("users", mongo_watch_operations=operations.split(","), **others)
    namespace = settings.namespace_of("users")
    own = settings.for_collection(namespace)
    return own, CaptureOptions.of(namespace, own, settings.selections)


@pytest.mark.parametrize(
    ("operations", "others", "stops"),
    [
        ("insert", _POST | _PRE, False),
        ("insert", _TENANTS, False),
        ("insert", _POST | _QUERY, False),
        ("insert,drop", _POST | _PRE, False),
        ("insert,replace,delete", _POST, False),
        ("insert,update,delete", _POST | _PRE | _ONLY_INSERTS, False),
        ("insert,update", _POST, True),
        ("insert,replace", _PRE, True),
        ("insert,delete", _PRE, True),
        ("insert,delete", _POST | _QUERY, True),
        ("insert,delete", _TENANTS, True),
    ],
)
def test_only_an_image_of_a_published_change_is_required_and_critical(operations, others, stops):
    own, options = _users(operations, others)
    assert ("required" in {options.full_document, options.before_change}) == stops
    assert wants_images(own) == stops
    assert (effect_of_missing_images(own).kind is Kind.IMAGES_DISABLED) == stops


def test_a_change_of_tenant_needs_both_images_even_if_only_its_delete_is_published():
    _, options = _users("insert,delete", _TENANTS)
    assert (options.full_document, options.before_change) == ("required", "required")


@pytest.mark.parametrize(
    ("operations", "others", "kind"),
    [
        ("update", _OPTIONAL_POST, Kind.IMAGES_UNAVAILABLE),
        ("delete", _OPTIONAL_PRE, Kind.IMAGES_UNAVAILABLE),
        ("delete", _OPTIONAL_PRE | {"nats_payload": "debezium"}, Kind.IMAGES_UNAVAILABLE),
        ("delete", _OPTIONAL_PRE | _POST, Kind.IMAGES_UNAVAILABLE),
        ("delete", _OPTIONAL_PRE | {"nats_header_fields": ["org"]}, Kind.FILTER_INEFFECTIVE),
        ("delete", _OPTIONAL_PRE | {"nats_payload": "document"}, None),
        ("delete", _OPTIONAL_POST, None),
        ("insert", _OPTIONAL_PRE | _OPTIONAL_POST, None),
    ],
)
def test_an_optional_image_is_reported_if_a_message_lacks_it(operations, others, kind):
    own, _ = _users(operations, others)
    assert effect_of_missing_images(own).kind is kind


def test_the_report_of_optional_images_has_both_remedies():
    """An audit log needs the images, whereas a collection under a glob may never have had any."""
    own, _ = _users("update", _OPTIONAL_PRE | _OPTIONAL_POST)
    remedy = effect_of_missing_images(own).reason([Namespace("shop", "users")]).remedy
    assert 'collMod: "users"' in remedy
    assert "MONGO_FULL_DOCUMENT_BEFORE_CHANGE=off and MONGO_FULL_DOCUMENT=updateLookup" in remedy
