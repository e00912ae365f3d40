"""The commands and the service notice filters that don't do what they appear to do."""

import json
from datetime import UTC, datetime

from bson.datetime_ms import DatetimeMS
from tests.support.leaks import CANARY
from tests.support.waiting import wait_until


def test_commands_report_a_pipeline_that_matches_no_document(deploy):
    """MONGO_PIPELINE selects the status "paid", but all documents have "Paid".

    `mnc check`, `mnc preview` and `mnc verify` each point out that the pipeline filters them out.
    """
    pipeline = json.dumps([{"$match": {"fullDocument.status": "paid"}}])
    deployment = deploy(collections=["users"], MONGO_PIPELINE=pipeline, MONGO_SNAPSHOT="initial")
    deployment.db.users.insert_many({"_id": it, "status": "Paid"} for it in range(20))
    deployment.start_ready()
    assert "filters out every sampled document of users" in deployment.run("check").stdout
    assert "first 20 that pass MONGO_PIPELINE" in deployment.run("preview").stderr
    verified = deployment.run("verify")
    assert (verified.returncode, "leaves out 20 of 20" in verified.stderr) == (0, True)

    deployment.db.users.insert_one({"_id": 20, "status": "paid"})
    checked = deployment.run("check").stdout
    assert "filters out every sampled document" not in checked
    assert "consumers keep a document that is deleted" in checked
    assert ".users.read.20" in deployment.run("preview").stdout
    verified = deployment.run("verify")
    assert verified.returncode == 0
    assert "leaves out 20 of 21" in verified.stderr


def test_verify_reports_unknown_if_the_pipeline_filters_out_all_snapshot_events(deploy):
    """A MONGO_PIPELINE that passes only inserts and updates drops a snapshot's `read` events.

    The existing documents then have no events to compare with. `mnc verify` counts them as
    "unknown", names the setting, and exits with 3.
    """
    pipeline = json.dumps([{"$match": {"operationType": {"$in": ["insert", "update"]}}}])
    deployment = deploy(collections=["users"], MONGO_PIPELINE=pipeline, MONGO_SNAPSHOT="initial")
    deployment.db.users.insert_many({} for _ in range(20))
    deployment.start_ready()
    verified = deployment.run("verify")
    assert verified.returncode == 3
    assert "users\tunknown\t20\tMONGO_PIPELINE" in verified.stdout


def test_an_excluded_field_that_no_sampled_document_has_is_only_a_warning(deploy):
    """`emial` is probably misspelt, but a sample can't prove that."""
    deployment = deploy(MONGO_EXCLUDE_FIELDS="first name.$,emial")
    deployment.db.users.insert_one({"first name": "Ann"})
    checked = deployment.run("check")
    assert checked.returncode == 0
    connector = deployment.start_ready()
    for text in (checked.stdout, str(connector.wait_for_log("settings.misread"))):
        assert ("emial" in text, "first name" in text) == (True, False)
    assert "emial" not in connector.get("/status").text


def test_filter_mistakes_that_depend_on_the_data_are_reported_by_check_preview_and_status(deploy):
    """Some mistakes in filter settings only show when mnc looks at the actual collections.

    For example, a pipeline that tests `updatedFields.pay` works if `pay` is a number. If `pay` is a
    subdocument, the pipeline misses updates of `pay.state`, so mnc warns.
    """
    names = {
        "$map": {"input": {"$objectToArray": "$updateDescription.updatedFields"}, "in": "$$this.k"}
    }
    tests = [
        {"updateDescription.updatedFields.pay": {"$exists": True}},
        {"updateDescription.updatedFields.age": {"$exists": True}},
        {"$expr": {"$not": {"$setIsSubset": [{"$ifNull": [names, []]}, ["lastSeen"]]}}},
    ]
    deployment = deploy(
        MONGO_WATCH_COLLECTIONS="*",
        MONGO_PIPELINE=json.dumps([{"$match": {"$or": tests}}]),
    )
    deployment.db.users.insert_one({"pay": {}, "age": 1, "updatedAt": datetime.now(UTC)})
    connector = deployment.start_ready()
    expected = ["within pay", "timestamp updatedAt"]

    def named_in(text):
        return [it for it in (*expected, "within age") if it in text]

    assert named_in(deployment.run("check").stdout) == expected
    assert named_in(deployment.run("preview").stderr) == expected
    wait_until(lambda: named_in(connector.get("/status").text) == expected, what="the problems")


def test_a_query_that_is_meant_for_another_collection_is_shown_and_reported(deploy):
    """The outbox is always empty, so only its events can show that the query doesn't fit."""
    deployment = deploy(
        collections=["orders", "users", "outbox"],
        MONGO_QUERY=json.dumps({"status": CANARY}),
        MONGO_FULL_DOCUMENT="updateLookup",
    )
    db = deployment.db
    db.orders.insert_one({"status": "new"})
    db.users.insert_one({"name": CANARY})
    db.create_collection("outbox")
    checked = deployment.run("check")
    assert checked.returncode == 0
    assert "of users, because the documents lack the field status" in checked.stdout
    connector = deployment.start_ready()
    with db.client.start_session() as session, session.start_transaction():
        db.outbox.insert_many([{"body": CANARY} for _ in range(3)], session=session)
        db.outbox.delete_many({}, session=session)

    def reported():
        found = connector.get("/status").json()["collections"]
        return {it["collection"].split(".")[1] for it in found if "filter_ineffective" in str(it)}

    wait_until(lambda: reported() == {"users", "outbox"}, what="the problems")
    assert connector.get("/readyz").is_success
    db.outbox.insert_one({"status": CANARY})
    wait_until(lambda: reported() == {"users"}, what="the end of the outbox's problem")
    status = deployment.run("status", "--url", str(connector.get("/status").url)).stdout
    assert 'filters\toutbox\tMONGO_QUERY\t3\t{"status":"…"}' in status
    metrics, labels = connector.get("/metrics").text, f'collection="outbox",database="{db.name}"'
    assert f"mnc_events_dropped_by_query_total{{{labels}}} 3" in metrics
    assert f'mnc_lane_filters{{{labels},setting="MONGO_QUERY"}} 1' in metrics


def test_check_decodes_no_value_of_a_document_or_of_the_oplog(deploy):
    """Python has no datetime for this date."""
    deployment = deploy(collections=["users"], MONGO_EXCLUDE_FIELDS="at")
    deployment.db.users.insert_one({"_id": DatetimeMS(2**60), "at": DatetimeMS(2**60)})
    checked = deployment.run("check")
    assert checked.returncode == 0, checked.stderr


def test_the_service_notices_a_collection_that_was_swapped_for_one_without_pre_images(deploy):
    deployment = deploy(
        collections=["users"],
        NATS_SUBJECT="{stream}.{field:tenant}.{collection}.{id}",
        MONGO_FULL_DOCUMENT_BEFORE_CHANGE="whenAvailable",
    )
    db, images = deployment.db, {"changeStreamPreAndPostImages": {"enabled": True}}
    db.create_collection("users", **images)
    connector = deployment.start_ready()

    def is_reported():
        return "lack the fields for NATS_SUBJECT" in connector.get("/status").text

    db.create_collection("rebuilt").rename("users", dropTarget=True)
    wait_until(is_reported, timeout_s=60, what="the problem")
    db.command("collMod", "users", **images)
    wait_until(lambda: not is_reported(), timeout_s=60, what="the end of the problem")
