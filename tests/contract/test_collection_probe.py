"""While the application changes, broken settings are reported and correct ones are not."""

from datetime import UTC, datetime
from itertools import count

import pytest
from tests.stage.single_instance import watching

from mnc.model import Namespace, QueryEvidence
from mnc.mongo.filters import misses
from mnc.mongo.filters.collection_probe import CollectionProbe

_CAR = {"kind": "car", "ssn": "1", "seats": 4, "owner": {"city": "Rome"}, "parts": [{"sku": "a"}]}
_QUERY = {"mongo_query": {"kind": "car"}}
_PIPELINE = {"mongo_pipeline": [{"$match": {"fullDocument.kind": "car"}}]}
_FRAUD = {"mongo_pipeline": [{"$match": {"fullDocument.fraud": True}}]}
_HIDDEN = {"mongo_exclude_fields": "ssn"}
_SUBJECT = {"nats_subject": "{stream}.{collection}.{field:kind}"}
_PRE_IMAGES = {"mongo_full_document_before_change": "whenAvailable"}


def _update(**operators):
    return lambda cars: cars.update_many({}, {f"${it}": operators[it] for it in operators})


def _rename(old, new):
    return _update(rename={old: new})


def _insert(without=None, **fields):
    car = {name: value for name, value in (_CAR | fields).items() if name != without}
    return lambda cars: cars.insert_many(dict(car) for _ in range(30))


def _hiding(fields):
    return {"mongo_exclude_fields": fields}


def _images(*, enabled):
    option = {"changeStreamPreAndPostImages": {"enabled": enabled}}
    return lambda cars: cars.database.command("collMod", cars.name, **option)


_RENAME_TWO = _update(rename={"ssn": "a", "kind": "b"})

# The settings, what happens to 30 cars, and a part of the report. A probe follows each step. A step
# that is the name of an operation stands for a published event.
_BROKEN = {
    "query, renamed": (_QUERY, [_rename("kind", "_t"), "delete"], "which now have _t"),
    "query, slow migration": (_QUERY, [_insert("kind", _t="car"), "update"], "now have _t"),
    "query, no longer written": (_QUERY, ["insert", _insert("kind")], "has vanished"),
    "query, removed": (_QUERY, [_update(unset={"kind": 1}), _insert("kind")], "has vanished"),
    "query, retyped": (_QUERY, [_update(set={"kind": 1})], "now has the type number"),
    "query, misspelt": ({"mongo_query": {"knid": "car"}}, [], "lack the field knid"),
    "query, first value": ({"mongo_query": {"a": 1}}, [_insert(a=None), _insert(a="1")], "type"),
    "pipeline, renamed": (_PIPELINE, [_rename("kind", "_t")], "kind of MONGO_PIPELINE"),
    "pipeline, retyped": (_PIPELINE, [_insert(kind={"name": "car"})], "the type object"),
    "watched": ({"mongo_watch_updates_of": "seats"}, [_rename("seats", "n"), "insert"], "have n"),
    "ignored": ({"mongo_ignore_updates_of": "seats"}, [_rename("seats", "n")], "have n"),
    "allowed": ({"mongo_include_fields": "kind,ssn"}, [_rename("kind", "_t")], "have _t"),
    "hidden, renamed": (_HIDDEN, [_rename("ssn", "taxId"), "insert"], "under the new name"),
    "hidden, moved": (_HIDDEN, [_rename("ssn", "owner.ssn")], "now have owner.ssn"),
    "hidden, written twice": (_HIDDEN, [_insert(tax="1"), _insert("ssn", tax="1")], "have tax"),
    "hidden, young": ({"mongo_exclude_fields": "a"}, [_insert(a=1), _rename("a", "b")], "have b"),
    "hidden, one of two new names": (_hiding("ssn,kind,a"), [_RENAME_TWO], "now have b"),
    "hidden, renamed in turn": (
        _hiding("ssn,kind,a"),
        [_rename("ssn", "a"), _rename("kind", "b")],
        "now have b",
    ),
    "hidden, renamed beside an object": (
        _hiding("ssn,owner,user"),
        [_update(rename={"ssn": "b", "owner": "user"})],
        "now have b",
    ),
    "masked, in an array": (
        {"mongo_mask_fields": "parts.sku:redact"},
        [_rename("parts", "items")],
        "now have items.sku",
    ),
    "header": ({"nats_header_fields": "kind"}, [_insert("kind")], "NATS_HEADER_FIELDS"),
    "subject": (_SUBJECT | _PRE_IMAGES, [_rename("kind", "_t")], "kind of NATS_SUBJECT"),
    "subject, no images": (_SUBJECT | _PRE_IMAGES, [_images(enabled=False)], "for NATS_SUBJECT"),
    "payload": ({"nats_payload": "field:owner"}, [_rename("owner", "user")], "NATS_PAYLOAD"),
}
_CORRECT = {
    "query, no match": (_QUERY, [_update(set={"kind": "bus"})]),
    "query, set later": (_QUERY, ["update", _insert("kind")]),
    "query, null": (_QUERY, [_update(set={"kind": None})]),
    "query, array": (_QUERY, [_update(set={"kind": ["car"]})]),
    "query, other number": ({"mongo_query": {"seats": 4}}, [_update(set={"seats": 4.5})]),
    "query, both names": (
        {"mongo_query": {"$or": [{"kind": "car"}, {"_t": "car"}]}},
        [_rename("kind", "_t")],
    ),
    "query, migration undone": (_QUERY, [_rename("kind", "_t"), _rename("_t", "kind")]),
    "query, all processed": (_QUERY, [_update(unset={"kind": 1})]),
    "query, processed at once": (_QUERY, [_insert("kind", result="ok"), "insert"]),
    "query, emptied": (_QUERY, [lambda cars: cars.delete_many({})]),
    "pipeline, rare": (_FRAUD, ["insert"]),
    "pipeline, a burst": (_FRAUD, [_insert(fraud=True), _insert()]),
    "watched, short-lived": ({"mongo_watch_updates_of": "lock"}, ["update"]),
    "hidden, rare": ({"mongo_exclude_fields": "token"}, [_insert(note="a")]),
    "hidden, short-lived": ({"mongo_exclude_fields": "a"}, [_insert("ssn", a="1"), _insert()]),
    "hidden, used up": (_HIDDEN, [_insert("ssn", usedAt=datetime.now(UTC))]),
    "hidden, retyped": (_HIDDEN, [_update(set={"ssn": 1})]),
    "hidden, both names": (_HIDDEN | {"mongo_mask_fields": "a:redact"}, [_rename("ssn", "a")]),
    "hidden, two new names": (_hiding("ssn,kind,a,b"), [_RENAME_TWO, _update(set={"note": "a"})]),
    "hidden, two merged": (_hiding("ssn,kind,a"), [_rename("ssn", "a"), _rename("kind", "a")]),
    "hidden, one of two renamed": (_hiding("ssn,kind,a"), [_insert("ssn", a="1", note="a")]),
    "hidden, many fields": (
        {"mongo_exclude_fields": "owner.city"},
        [_insert(owner={**{f"k{it}": "a" for it in range(500)}, "city": "Rome"})],
    ),
    "header, optional": ({"nats_header_fields": "a"}, [_insert(a=1), _insert()]),
    "subject, repaired": (_SUBJECT | _PRE_IMAGES, [_images(enabled=False), _images(enabled=True)]),
    "optional images": (_QUERY | _PRE_IMAGES, [_images(enabled=False)]),
}


@pytest.fixture
def prober(mongo, mongo_connection):
    """Provide a function that returns a probe for some settings. Probes are 30 seconds apart."""
    cars = mongo.database.cars
    _insert()(cars)
    _images(enabled=True)(cars)

    def build(settings):
        namespace, clock = Namespace(mongo.database.name, "cars"), count(step=30)
        own = watching("cars", **settings).for_collection(namespace)
        probe = CollectionProbe(mongo_connection, namespace, own)
        return lambda *published: probe.run(QueryEvidence(), published, next(clock))

    return build


@pytest.mark.parametrize("case", [*_BROKEN, *_CORRECT])
async def test_only_a_broken_setting_is_reported(case, mongo, prober):
    settings, steps, *expected = (_BROKEN | _CORRECT)[case]
    probe = prober(settings)
    probe()
    for step in steps:
        if isinstance(step, str):
            probe(step)
        else:
            step(mongo.database.cars)
            probe()
    mistakes = probe().mistakes
    assert bool(mistakes) == bool(expected), mistakes
    assert all(it in str(mistakes) for it in expected), mistakes


async def test_a_repeated_probe_reads_twenty_documents(
    mongo, prober, mongo_connection, monkeypatch
):
    probe, commands, read = (
        prober({"mongo_query": {"kind": "bus", "a": 1}}),
        [],
        mongo_connection.read,
    )
    probe()

    def noted(namespace, command, **fields):
        commands.append((command, fields["pipeline"][0]))
        return read(namespace, command, **fields)

    monkeypatch.setattr(mongo_connection, "read", noted)
    _insert()(mongo.database.cars)
    probe()
    assert commands == [("aggregate", {"$limit": 20})]


async def test_a_field_that_may_be_rare_gets_only_a_hint(mongo, prober, monkeypatch):
    """The collection is too large to be searched. A wrong type is a mistake all the same."""
    monkeypatch.setattr(misses, "_SEARCH_S", 1e-9)
    mongo.database.cars.insert_many({} for _ in range(1000))
    found = prober(_FRAUD)()
    assert (found.mistakes, "fraud" in str(found.hints)) == ([], True)
    assert prober({"mongo_query": {"seats": "4"}})().mistakes


@pytest.mark.usefixtures("no_table_scans")
async def test_probes_work_where_table_scans_are_forbidden(mongo, prober):
    mongo.database.cars.insert_many({} for _ in range(1000))
    assert prober({"mongo_query": {"seats": "4"}})().mistakes
