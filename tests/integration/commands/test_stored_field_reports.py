"""`mnc check` and `mnc dismiss` work on the stored reports about fields, without an instance."""

import json

import pytest
from pymongo import MongoClient
from tests.integration.checking import run_check

from mnc.commands.check import filters
from mnc.commands.cli import run
from mnc.config import Settings
from mnc.model import Namespace
from mnc.mongo.checkpoints.own_documents import document_key
from mnc.mongo.filters.record import fingerprint

_QUERY = '{"status": "paid", "kind": "sale"}'
_MISS = "MONGO_QUERY matches no sampled document of the collection, because of status"


@pytest.fixture
def own(settings):
    return settings | {
        "MONGO_WATCH_COLLECTIONS": "orders_*,users",
        "MONGO_QUERY": _QUERY,
        "MONGO_FULL_DOCUMENT": "updateLookup",
    }


@pytest.fixture
def db(settings):
    with MongoClient(settings["MONGO_URI"]) as client:
        yield client.get_default_database()


@pytest.fixture
def tenant(own, db, stream):
    """Provide a function that creates a collection, and a checkpoint with a report about `path`."""
    queried = Settings(mongo_uri=own["MONGO_URI"], mongo_watch_collections="*", mongo_query=_QUERY)

    def store(name, path=None, *, basis="newest", document=None):
        namespace = Namespace(db.name, name)
        if name not in db.list_collection_names():
            db.create_collection(name)
        if document:
            db[name].insert_one({**document})
        report = {
            "setting": "MONGO_QUERY",
            "paths": [path],
            "message": _MISS if basis == "sample" else f"{path} has vanished",
            "basis": basis,
            "fingerprint": fingerprint(queried.for_collection(namespace), "MONGO_QUERY"),
        }
        key = {"_id": document_key(stream, namespace)}
        reports = {"fieldRecord.reports": [report] if path else []}
        db.cs_resume_tokens.update_one(key, {"$set": reports}, upsert=True)

    return store


def _reported(settings):
    """Return the remedies of the reports by their texts."""
    findings = json.loads(run_check(settings, "--json", "--timeout", "60").stdout)["findings"]
    return {
        finding["found"]: finding["remedy"]
        for finding in findings
        if finding["code"] == "filter_ineffective"
    }


def test_check_shows_drift_of_a_query_once_and_advises_the_glob(own, tenant):
    """Old documents of one tenant still match. In the other, a sample finds the same mistake."""
    tenant("orders_1", "status", document={"status": "paid", "kind": "sale"})
    tenant("orders_2", "status", document={"state": "paid", "kind": "sale"})
    tenant("users", "kind")
    reported = _reported(own)
    assert [*reported] == ["orders_1, orders_2: status has vanished", "users: kind has vanished"]
    assert [remedy.split("`")[-2] for remedy in reported.values()] == [
        "mnc dismiss 'orders_*' --fields",
        "mnc dismiss users --fields",
    ]
    assert "GLOB" in str(_reported(own | {"MONGO_WATCH_COLLECTIONS": "*"}))
    assert _reported(own | {"MONGO_QUERY": '{"kind": "sale"}'}) == {}


def test_a_stored_miss_is_shown_unless_a_new_sample_refutes_it(own, tenant, monkeypatch):
    """The first collection is an empty outbox, and the third is one too many to be sampled."""
    monkeypatch.setattr(filters, "_MAX_PROBED", 2)
    tenant("orders_1", "status", basis="sample")
    for name in ("orders_2", "orders_3"):
        tenant(name, "status", basis="sample", document={"status": "paid", "kind": "sale"})
    found = _reported(own | {"MONGO_WATCH_COLLECTIONS": "orders_*"})
    assert [*found] == [_MISS.replace("the collection", "orders_1, orders_3")]


def test_dismissals_reach_all_of_a_glob_and_add_up(own, tenant, db, monkeypatch):
    """The second dismissal must keep the first, or that false alarm would return."""
    for name, value in own.items():
        monkeypatch.setenv(name, value)
    for name in ("orders_2", "orders_old", "users"):
        tenant(name)
    for path in ("status", "kind"):
        tenant("orders_1", path)
        assert run(["dismiss", "orders_*", "!orders_old", "users", "--fields"]) == 0
    dismissed = {
        checkpoint["_id"]["collection"]: [entry["path"] for entry in checkpoint["dismissedFields"]]
        for checkpoint in db.cs_resume_tokens.find({"dismissedFields": {"$exists": True}})
    }
    assert dismissed == {"orders_1": ["status", "kind"], "orders_2": ["status", "kind"]}
