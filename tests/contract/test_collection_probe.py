"""While the application changes, broken settings are reported and correct ones are not."""

import time
from datetime import UTC, datetime
from itertools import count

import bson
import pytest
from bson.raw_bson import RawBSONDocument
from tests.stage.single_instance import watching

from mnc.encode.document_id import encode_document_id
from mnc.model import Namespace, QueryEvidence
from mnc.mongo.filters.collection_probe import CollectionProbe, Seen
from mnc.mongo.filters.record import FieldRecord
from mnc.mongo.filters.sample import Sample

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


def _insert_with_latin1_name(cars):
    raw = bson.encode({"kind": "car", "s?cu": "1"}).replace(b"s?cu", b"s\xe9cu")
    cars.insert_many(RawBSONDocument(raw) for _ in range(30))


def _hiding(fields):
    return {"mongo_exclude_fields": fields}


_RENAME_TWO = _update(rename={"ssn": "a", "kind": "b"})

# The settings, what happens to 30 cars, and a part of the report. A probe follows each step. A step
# that is the name of an operation stands for a published event, and "backlog" for an old insert.
_BROKEN = {
    "query, renamed": (_QUERY, [_rename("kind", "_t"), "delete"], "which now have _t"),
    "query, slow migration": (_QUERY, [_insert("kind", _t="car"), "update"], "now have _t"),
    "query, all processed": (_QUERY, [_update(unset={"kind": 1})], "and the oldest documents"),
    "query, old inserts arrive late": (_QUERY, [_rename("kind", "_t"), "backlog"], "now have _t"),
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
    "header": ({"nats_header_fields": "kind"}, [_update(unset={"kind": 1})], "NATS_HEADER_FIELDS"),
    "hidden, allowed": (
        _HIDDEN | {"mongo_include_fields": "seats,owner"},
        [_rename("ssn", "owner.ssn")],
        "now have owner.ssn",
    ),
    "hidden, not UTF-8": (_HIDDEN, [_insert_with_latin1_name], "now have s\ufffdcu"),
    "subject": (_SUBJECT | _PRE_IMAGES, [_rename("kind", "_t")], "kind of NATS_SUBJECT"),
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
    "query, only old ones have it": (_QUERY, ["insert", _insert("kind")]),
    "query, processed at once": (_QUERY, [_insert("kind", result="ok"), "insert"]),
    "query, emptied": (_QUERY, [lambda cars: cars.delete_many({})]),
    "pipeline, rare": (_FRAUD, ["insert"]),
    "pipeline, a burst": (_FRAUD, [_insert(fraud=True), _insert()]),
    "watched, short-lived": ({"mongo_watch_updates_of": "lock"}, ["update"]),
    "watched and allowed, computed": (
        {
            "mongo_pipeline": [{"$set": {"fullDocument.size": "$fullDocument.seats"}}],
            "mongo_watch_updates_of": "size",
            "mongo_include_fields": "size",
        },
        [],
    ),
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
    "hidden, not allowed": (_HIDDEN | {"mongo_include_fields": "seats"}, [_rename("ssn", "a")]),
    "header, not written by a job": ({"nats_header_fields": "kind"}, [_insert("kind")]),
    "header, optional": ({"nats_header_fields": "a"}, [_insert(a=1), _insert()]),
}


class _Owner:
    """Probes the collection `cars` every 30 seconds, and keeps only the record when it restarts."""

    def __init__(self, connection, database, settings):
        self._connection, self._clock = connection, count(step=30)
        self._namespace = Namespace(database.name, "cars")
        self._start(settings, FieldRecord())

    def _start(self, settings, record):
        own = watching("cars", **settings).for_collection(self._namespace)
        self.probe = CollectionProbe(self._connection, self._namespace, own, record)
        self._settings, self.inserted = settings, []

    def restart(self, settings=None):
        self._start(settings or self._settings, self.probe.record)

    @property
    def reports(self):
        return [it.reason("cars") for it in self.probe.record.reports]

    def __call__(self, *operations):
        published = dict.fromkeys(operations, time.time() + 1)
        if published.pop("backlog", None):
            published["insert"] = time.time() - 600
        seen = Seen(QueryEvidence(), published, [*map(encode_document_id, self.inserted)])
        self.probe.run(seen, next(self._clock))
        return self.reports


@pytest.fixture
def prober(mongo, mongo_connection):
    """Provide a function that returns an `_Owner` of 30 cars for some settings."""
    _insert()(mongo.database.cars)
    return lambda settings: _Owner(mongo_connection, mongo.database, settings)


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
    mistakes, reports = probe(), probe.reports
    assert bool(mistakes) == bool(expected), mistakes
    assert all(it in str(mistakes) for it in expected), mistakes
    assert all("`mnc dismiss cars --fields`" in it for it in reports)
    probe.restart()
    assert probe.reports == reports
    if reports:
        assert probe() == mistakes


@pytest.mark.parametrize(("settings", "field"), [(_HIDDEN, "ssn"), (_PIPELINE, "kind")])
async def test_a_rename_during_a_restart_is_reported_once(settings, field, mongo, prober):
    probe = prober(settings)
    probe("insert")
    probe.restart()
    _rename(field, "other")(mongo.database.cars)
    probe()
    (report,) = probe()
    assert "now have other" in report


@pytest.mark.parametrize(
    ("settings", "is_fixed"),
    [
        (_hiding("ssn,taxId"), True),
        (_hiding("taxId"), True),
        (_HIDDEN | {"mongo_include_fields": "seats"}, True),
        (_hiding("ssn,seats"), False),
        ({"mongo_mask_fields": "ssn:redact"}, False),
    ],
)
async def test_only_settings_that_stop_a_leak_end_its_report(settings, is_fixed, mongo, prober):
    probe = prober(_HIDDEN)
    probe()
    _rename("ssn", "taxId")(mongo.database.cars)
    probe()
    assert probe()
    probe.restart(settings)
    assert bool(probe()) != is_fixed


async def test_a_report_outlasts_an_empty_collection(mongo, prober):
    probe = prober(_FRAUD | _HIDDEN)
    probe()
    _rename("ssn", "taxId")(mongo.database.cars)
    probe()
    reports = probe()
    mongo.database.cars.delete_many({})
    probe.restart()
    assert (len(reports), probe()) == (2, reports)


async def test_a_rare_field_is_reported_until_the_filter_first_passes_an_event(prober):
    probe = prober(_FRAUD)
    (report,) = probe()
    assert "$exists" in report
    assert probe("insert") == []
    probe.restart()
    assert probe() == []
    probe.restart({"mongo_pipeline": [{"$match": {"fullDocument.fruad": True}}]})
    assert "fruad" in str(probe())


async def test_a_listed_field_that_has_appeared_is_not_reported_again(mongo, prober):
    probe = prober({"mongo_include_fields": "rare"})
    assert probe()
    mongo.database.cars.insert_one({"rare": 1})
    assert probe() == []
    mongo.database.cars.delete_one({"rare": 1})
    probe.restart()
    assert probe() == []


async def test_a_dismissal_covers_only_its_field_and_setting(mongo, prober):
    probe = prober(_hiding("ssn,kind") | {"mongo_ignore_updates_of": "ssn"})
    probe()
    probe.probe.dismissed = {("MONGO_EXCLUDE_FIELDS", "ssn")}
    _RENAME_TWO(mongo.database.cars)
    probe()
    assert sorted(it.partition(" was")[0] for it in probe()) == [
        "the field kind of MONGO_EXCLUDE_FIELDS",
        "the field ssn of MONGO_IGNORE_UPDATES_OF",
    ]


async def test_inserts_reveal_a_rename_where_the_natural_order_is_not_age(mongo, mongo_connection):
    """After a restart, the old documents at the end of that order don't end the report."""
    by_id = {"key": {"_id": 1}, "unique": True}
    cars = mongo.database.create_collection("cars", clusteredIndex=by_id)
    cars.insert_many({"_id": it, "ssn": "1"} for it in (*range(30), *range(100, 130)))
    probe = _Owner(mongo_connection, mongo.database, _HIDDEN | {"mongo_query": {"a": None}})
    probe()
    probe.inserted = cars.insert_many({"_id": it, "tax": "1"} for it in range(50, 70)).inserted_ids
    probe()
    (report,) = probe()
    assert "now have tax" in report
    probe.restart()
    assert probe() == [report]
    probe.inserted = cars.insert_many({"_id": it, "ssn": "1"} for it in range(70, 90)).inserted_ids
    assert probe() == []


@pytest.mark.parametrize("layout", ["sharded", "clustered"])
async def test_inserted_documents_are_found_by_ids_of_any_type(layout, mongo, mongo_connection):
    ids = [1, "a", bson.ObjectId(), {"a": 1, "b": "$c"}, bson.Binary(bytes(16), 4)]
    mongo.database.cars.insert_many({"_id": it} for it in (*ids, 2))
    cars = Namespace(mongo.database.name, "cars")
    sample = Sample.with_ids(mongo_connection, cars, layout, [*ids, "deleted"])
    assert sample.then({"$count": "found"}).read() == [{"found": len(ids)}]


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


@pytest.mark.usefixtures("no_table_scans")
async def test_probes_work_where_table_scans_are_forbidden(mongo, prober):
    mongo.database.cars.insert_many({} for _ in range(1000))
    assert prober({"mongo_query": {"seats": "4"}})()
