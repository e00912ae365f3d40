"""How subject templates are rendered and parsed, and how collection names are escaped."""

import hashlib
import re
from collections import Counter

import pytest
from hypothesis import given
from tests.unit.encode.bson_values import names, values

from mnc.encode.document_id import Digest, encode_document_id
from mnc.encode.subject import (
    StreamSubjects,
    SubjectTemplate,
    dead_letter_subject,
    decode_name,
    encode_name,
    marker_subject,
)

EXAMPLES = [
    ("users", "users"),
    ("user_events-2", "user_events-2"),
    ("system.views", "system%2Eviews"),
    ("a b\tc", "a%20b%09c"),
    ("a*b>c", "a%2Ab%3Ec"),
    ("$cmd", "%24cmd"),
    ("app:users", "app%3Ausers"),
    ("50%", "50%25"),
    ("Zoë", "Zo%C3%AB"),
    ("42", "42"),
    ("h:0", "h%3A0"),
    ("", "s:"),
]


@pytest.mark.parametrize(("name", "token"), EXAMPLES)
def test_special_characters_in_a_collection_name_are_escaped_reversibly(name, token):
    """Everything except ASCII letters, digits, `_` and `-` is percent-encoded."""
    assert encode_name(name) == token
    assert decode_name(token) == name


def test_a_collection_name_that_is_too_long_when_escaped_becomes_a_digest():
    """MongoDB allows names of up to 255 bytes, and percent-encoding can triple that length."""
    name = "é" * 127
    token = encode_name(name)
    assert token == f"h:{hashlib.sha256(b'%C3%A9' * 127).hexdigest()}"
    assert decode_name(token) == Digest(token[2:])
    assert encode_name("é" * 126) != token


@pytest.mark.parametrize("token", ["", "a.b", "a:b", "s:a", "%2a", "%61", "%FF", "h:0"])
def test_malformed_or_non_canonical_collection_tokens_are_rejected(token):
    """Decoding raises ValueError for a subject token that the encoder would never produce."""
    with pytest.raises(ValueError):  # noqa: PT011 - the message doesn't matter
        decode_name(token)


def _write(template, collection="users", operation="insert", document_id=7, **change):
    return template.write(
        stream="cs",
        collection=collection,
        operation=operation,
        document_id=encode_document_id(document_id),
        field_tokens=template.field_tokens(change),
    )


@given(names, values)
def test_a_default_event_subject_always_has_four_tokens_of_bounded_length(collection, document_id):
    """For any collection and id, the subject is printable ASCII without spaces or wildcards."""
    subject = _write(SubjectTemplate(), collection, document_id=document_id)
    assert re.fullmatch(r"cs\.[^.*>\s]{1,200}\.insert\.[^.*>\s]{1,200}", subject)
    assert subject.isascii()
    assert subject.isprintable()


def test_events_markers_and_dead_letters_each_have_their_own_subject_prefix():
    """The stream is configured with one wildcard subject for each of the three kinds of message."""
    assert _write(SubjectTemplate(), "a.b", document_id="x y") == "cs.a%2Eb.insert.s:x%20y"
    assert marker_subject("cs", "a.b") == "cs_position.a%2Eb"
    assert dead_letter_subject("cs", "a.b") == "cs_deadletter.a%2Eb"
    assert StreamSubjects("cs").stored == ("cs.*.*.*", "cs_position.*", "cs_deadletter.*")


@pytest.mark.parametrize(
    ("template", "subject"),
    [
        ("{stream}.{collection}.{operation}.{id}", "cs.shop%2Eorders.insert.7"),
        ("{stream}.{collection}.{operation}.all", "cs.shop%2Eorders.insert.all"),
        ("{stream}.{collection}.any.{id}", "cs.shop%2Eorders.any.7"),
        ("{stream}.{collection}", "cs.shop%2Eorders"),
        ("{stream}.{operation}.v2.{id}.{collection}", "cs.insert.v2.7.shop%2Eorders"),
        ("{stream}.{database}.{collection}.{operation}.{id}", "cs.shop.orders.insert.7"),
        ("{stream}.{field:tenant}.{collection}.{id}", "cs.s:a%20b.shop%2Eorders.7"),
        ("{stream}.{collection}.{field:address.country}", "cs.shop%2Eorders.CH"),
        ("{stream}.{collection}.{field:address.street.no}", "cs.shop%2Eorders.k:null"),
    ],
)
def test_a_subject_template_renders_the_expected_subject_and_parses_it_back(template, subject):
    """Each placeholder becomes one token, on which consumers and NATS permissions can filter."""
    document = {"tenant": "a b", "address": {"country": "CH", "street": "Main"}}
    template = SubjectTemplate(template, home="test")
    assert _write(template, "shop.orders", fullDocument=document) == subject
    known = template.read(subject)
    assert known.collection == "shop.orders"
    assert known.operation in {None, "insert"}
    assert known.document_id in {None, "7"}


def test_subject_fields_come_from_the_pre_image_if_the_event_has_no_full_document():
    """A subject template can contain a document field, but a delete event has no `fullDocument`.

    With the value from the pre-image, the delete reaches the same consumers as earlier changes.
    """
    template = SubjectTemplate("{stream}.{field:tenant}.{collection}")
    assert _write(template, fullDocumentBeforeChange={"tenant": "acme"}) == "cs.acme.users"
    assert _write(template, operation="drop") == "cs.k:null.users"


def test_a_document_is_always_in_the_same_partition():
    """A subject template can contain a partition number, which is derived from the document's id.

    The number doesn't depend on the operation, and ids are spread evenly over the partitions.
    """
    template = SubjectTemplate("{stream}.{collection}.{partition:4}.{operation}.{id}")
    found = Counter(_write(template, document_id=number).split(".")[2] for number in range(4000))
    assert set(found) == {"0", "1", "2", "3"}
    assert min(found.values()) > 900
    subjects = {_write(template, operation=it, document_id="ann") for it in ("insert", "delete")}
    assert subjects == {"cs.users.3.insert.ann", "cs.users.3.delete.ann"}
    assert _write(template, operation="drop", document_id=None) == "cs.users.k:null.drop.k:null"


@pytest.mark.parametrize(
    ("template", "problem"),
    [
        ("cs.{collection}.{operation}.{id}", "doesn't begin with {stream}"),
        ("{stream}.{operation}.{id}", "lacks {collection}"),
        ("{stream}.{collection}.{id}.{id}", "has {id} twice"),
        ("{stream}.{collection}.{idx}", "'{idx}' is neither a word"),
        ("{stream}.{collection}.a b", "'a b' is neither a word"),
        ("{stream}.{collection}..{id}", "'' is neither a word"),
        ("{stream}.{collection}.*", "'*' is neither a word"),
        ("{stream}.{collection}.{id}\n", "neither a word"),
        ("{stream}.{collection}.{partition:1}", "a number from 2 to 1024"),
        ("{stream}.{collection}.{field:a..b}", "the path of a field"),
        ("{stream}.{collection}" + ".x" * 10, "more than 10 tokens"),
    ],
)
def test_invalid_subject_templates_are_rejected(template, problem):
    """The error describes the problem, such as a missing, repeated or unknown placeholder."""
    with pytest.raises(ValueError, match=re.escape(problem)):
        SubjectTemplate(template)


def test_a_subject_template_yields_a_filter_for_a_collection_or_operation():
    """Each placeholder without a given value becomes the wildcard `*`."""
    template = SubjectTemplate(
        "{stream}.{partition:8}.{database}.{collection}.{operation}.{id}", home="test"
    )
    assert template.matching("cs") == "cs.*.*.*.*.*"
    assert template.matching("cs", "users") == "cs.*.test.users.*.*"
    assert template.matching("cs", "shop.users", operation="drop") == "cs.*.shop.users.drop.*"


def test_default_subjects_can_still_be_parsed_after_switching_to_a_custom_template():
    """The stream still holds events with the old subjects after NATS_SUBJECT has changed."""
    template = SubjectTemplate("{stream}.{collection}.{partition:8}.{operation}.{id}")
    subjects = StreamSubjects("cs", [template], lambda _: template)
    assert subjects.read("cs.users.3.insert.7") == ("users", "insert", "7")
    assert subjects.read("cs.users.insert.7") == ("users", "insert", "7")
    assert subjects.read("cs.users") is None
