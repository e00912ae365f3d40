"""Splitting a reply into its collections' events, with their defects, and when to ask for more."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.fakes.values import DATABASE, event, ns, token

from mnc.capture.demultiplex import (
    FIRST_BATCH_SIZE,
    MAX_BATCH_SIZE,
    MAX_REPLY_BYTES,
    REPLY_TARGET_BYTES,
    demultiplex,
    next_batch_size,
)
from mnc.encode.defects import Defect, find_defects, merge_fields, with_defects
from mnc.encode.event import token_of

_OPERATIONS = frozenset({"insert", "update", "rename", "dropDatabase", "invalidate"})


def _encode(change, _, /):
    return event(token_of(change).cluster_time.increment)


def _id(number):
    return {"_id": {"_data": token(number).data}}


def _change(number, collection, operation="insert"):
    return {**_id(number), "operationType": operation, "ns": {"db": "test", "coll": collection}}


def _demultiplex(changes, frontiers):
    """Return the events of each collection, which is given by its key."""
    found = demultiplex(
        changes,
        frontiers={ns(name): token(number) for name, number in frontiers.items()},
        operations=lambda _: _OPERATIONS,
        encode=_encode,
    )
    return {it.key(home=DATABASE): own for it, own in found.items()}


def _split(changes, frontiers):
    found = _demultiplex(changes, frontiers).items()
    return {name: [it.token.cluster_time.increment for it in own.events] for name, own in found}


def test_a_rename_concerns_both_its_collections():
    """The old and the new name both get the event, if they are watched."""
    change = {**_change(1, "a", "rename"), "to": {"db": "test", "coll": "b"}}
    assert _split([change], {"a": 0, "b": 0, "c": 0}) == {"a": [1], "b": [1]}
    assert _split([change], {"b": 0}) == {"b": [1]}
    assert _split([change], {"a": 1, "b": 0}) == {"b": [1]}
    again = {**change, **_id(2), "to": {"db": "test", "coll": "c"}}
    assert _split([change, again], {"a": 0, "b": 0, "c": 0}) == {"a": [1, 2], "b": [1], "c": [2]}


def test_reports_of_several_shards_are_one_event():
    """Each shard reports the rename of a sharded collection, with the same token."""
    renames = [{**_change(2, "a", "rename"), "to": {"db": "test", "coll": "b"}}] * 2
    changes = [_change(1, "a"), *renames, _change(3, "b")]
    assert _split(changes, {"a": 0, "b": 0}) == {"a": [1, 2], "b": [2, 3]}


def test_events_of_a_database_concern_all_its_collections():
    """A `dropDatabase` has no collection, an `invalidate` not even a namespace."""
    changes = [
        {**_id(1), "operationType": "dropDatabase", "ns": {"db": "test"}},
        {**_id(2), "operationType": "invalidate"},
    ]
    assert _split(changes, {"a": 0, "b": 1}) == {"a": [1, 2], "b": [2]}


def test_a_dropped_database_concerns_no_other():
    """A change stream of all databases has the events of each."""
    dropped = {**_id(1), "operationType": "dropDatabase", "ns": {"db": "crm"}}
    assert _split([dropped], {"a": 0, "crm.a": 0, "test.b.c": 0, "log.a": 0}) == {"crm.a": [1]}


def test_collections_are_found_by_their_namespaces():
    """A name with a dot isn't taken for a collection of another database."""
    rename = {**_change(2, "b.c", "rename"), "to": {"db": "test", "coll": "d"}}
    assert _split([_change(1, "a"), rename], {"a": 0, "test.b.c": 0, "d": 0, "b.c": 0}) == {
        "a": [1],
        "test.b.c": [2],
        "d": [2],
    }
    other = {**_change(3, "a"), "ns": {"db": "crm", "coll": "a"}}
    alike = {**_change(4, "crm.a"), "ns": {"db": "crm", "coll": "crm.a"}}
    dropped = {**_id(5), "operationType": "dropDatabase", "ns": {"db": "crm"}}
    assert _split([other, alike, dropped], {"crm.a": 0, "crm.b": 0}) == {
        "crm.a": [3, 5],
        "crm.b": [5],
    }


def test_defects_are_counted():
    """Events that were delivered before don't count."""
    changes = [{**_change(n, "a", "update"), "fullDocument": None} for n in (1, 2, 3)]
    found = _demultiplex([*changes, _change(4, "b")], {"a": 1, "b": 0})
    assert found["a"].defects == {Defect("fullDocument", "missing"): 2}
    assert found["b"].defects == {}


@given(
    st.lists(st.tuples(st.sampled_from("abcd"), st.sampled_from(["insert", "delete"]))),
    st.dictionaries(st.sampled_from("abc"), st.integers(0, 20)),
)
def test_every_wanted_event_is_there_once(writes, frontiers):
    """Each collection gets all its new events once, in order, for any reply."""
    changes = [
        _change(number, name, operation) for number, (name, operation) in enumerate(writes, 1)
    ]
    expected = {
        name: [
            number
            for number, write in enumerate(writes, 1)
            if write == (name, "insert") and number > frontier
        ]
        for name, frontier in frontiers.items()
    }
    assert _split(changes, frontiers) == {
        name: numbers for name, numbers in expected.items() if numbers
    }


@given(st.integers(1, MAX_BATCH_SIZE))
def test_an_empty_reply_changes_nothing(current):
    """A reply without events says nothing of their size."""
    assert next_batch_size(current, events=0, size_bytes=200) == current


@given(st.integers(1, 2 * MAX_REPLY_BYTES))
def test_the_batch_size_converges_to_the_target(event_bytes):
    """With events of equal size, replies reach the target size within a few rounds."""
    size = FIRST_BATCH_SIZE
    for _ in range(10):
        size = next_batch_size(size, events=size, size_bytes=size * event_bytes)
    assert size * event_bytes <= max(MAX_REPLY_BYTES, event_bytes)
    if size > 400:
        assert size == min(REPLY_TARGET_BYTES // event_bytes, MAX_BATCH_SIZE)
    elif size < 400:
        assert size == max(1, MAX_REPLY_BYTES // event_bytes)


def test_drops_and_renames_that_are_left_out_are_counted():
    """Each counts once, and only after the frontier."""
    changes = [
        _change(1, "users", "drop"),
        _change(2, "users"),
        _change(3, "users", "drop"),
        _change(3, "users", "drop"),
        _change(4, "movies", "rename"),
        _change(5, "users", "createIndexes"),
    ]
    found = _demultiplex(changes, {"users": 1, "movies": 1})
    assert {name: dict(own.untold) for name, own in found.items()} == {
        "users": {"drop": 1},
        "movies": {},
    }
    assert len(found["users"].events) == 1


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, []),
        ({"fullDocument": {"_id": 1}}, []),
        ({"fullDocument": None}, [Defect("fullDocument", "missing")]),
        (
            {"fullDocument": {"_id": 1}, "fullDocumentBeforeChange": None},
            [Defect("fullDocumentBeforeChange", "missing")],
        ),
    ],
)
def test_a_missing_document_is_a_defect(fields, expected):
    """MongoDB writes null for it. A field that wasn't asked for is absent, which is fine."""
    assert list(find_defects({"operationType": "update", **fields})) == expected


def test_a_field_that_was_too_large_is_a_defect():
    """The driver lists the fields that it left out."""
    change = {"operationType": "update", "truncated": ["fullDocument", "updateDescription"]}
    assert list(find_defects(change)) == [
        Defect("fullDocument", "too_large"),
        Defect("updateDescription", "too_large"),
    ]


def test_defects_from_decoding_are_found():
    """They come after the visible ones, and the event itself stays equal."""
    change = {"operationType": "update", "fullDocument": None}
    defective = with_defects(change, {"not_utf8", "repeated_field"})
    assert defective == change
    assert list(find_defects(defective)) == [
        Defect("fullDocument", "missing"),
        Defect("", "not_utf8"),
        Defect("", "repeated_field"),
    ]
    assert with_defects(change, set()) is change


def test_merged_events_keep_their_defects():
    """A large event is read field by field."""
    event = merge_fields(with_defects({"a": 1}, {"not_utf8"}), {"b": 2})
    event = merge_fields(event, with_defects({"c": 3}, {"repeated_field"}))
    assert event == {"a": 1, "b": 2, "c": 3}
    assert list(find_defects(event)) == [Defect("", "not_utf8"), Defect("", "repeated_field")]
    assert not find_defects(merge_fields({"a": 1}, {"b": 2}))
