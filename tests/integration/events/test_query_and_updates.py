"""The service and the commands choose documents by a query, and updates by their fields."""

import json
import random

import pytest
from tests.support.waiting import wait_until


@pytest.mark.parametrize("hidden", ["ssn", "tags.0"], ids=["compiled", "python"])
def test_only_a_document_that_stops_matching_the_query_gets_the_unmatched_header(deploy, hidden):
    """An update after which a document no longer matches MONGO_QUERY is published as a delete.

    The header `Mnc-Unmatched` lets consumers distinguish that event from a real delete.
    """
    deployment = deploy(
        collections=["users"],
        MONGO_QUERY='{"active": true}',
        MONGO_FULL_DOCUMENT="updateLookup",
        MONGO_EXCLUDE_FIELDS=hidden,
    )
    deployment.start_ready()
    deployment.db.users.insert_many({"_id": it, "active": True} for it in (1, 2))
    deployment.db.users.update_one({"_id": 1}, {"$set": {"active": False}})
    deployment.db.users.delete_one({"_id": 2})
    wait_until(lambda: len(deployment.oracle.everything()) == 4, what="the events")
    assert [
        (it.subject.partition(".users.")[2], it.headers.get("Mnc-Unmatched"))
        for it in deployment.oracle.everything()
    ] == [("insert.1", None), ("insert.2", None), ("delete.1", "true"), ("delete.2", None)]


def test_the_check_preview_and_verify_commands_apply_the_query_filter(deploy):
    deployment = deploy(
        collections=["users"], MONGO_QUERY='{"n": 1}', MONGO_FULL_DOCUMENT="updateLookup"
    )
    deployment.start_ready(MONGO_QUERY="")
    deployment.db.users.insert_one({"_id": 0, "n": 0})
    assert "MONGO_QUERY matches no sampled document" in deployment.run("check").stdout
    deployment.db.users.insert_one({"_id": 1, "n": 1})
    (line,) = deployment.run("preview", "--json").stdout.splitlines()
    assert json.loads(line)["subject"].endswith(".read.1")
    wait_until(lambda: len(deployment.oracle.everything()) == 2, what="the events")
    verified = deployment.run("verify")
    assert verified.returncode == 1
    assert "extra\t0" in verified.stdout


def _item(rng):
    # With large elements, MongoDB reports a truncation instead of the whole array.
    return {"price": rng.random(), "note": "x" * 200}


def _update(rng):
    """Return an update, and whether it rewrites a parent, which may leave its fields unchanged."""
    leaves = [
        "status",
        "statusText",
        "seen",
        "pay.state",
        "pay.at",
        "items.0.price",
        "items.0.note",
    ]
    one, other = rng.sample(leaves, 2)
    return rng.choice(
        [
            *[({"$set": {one: rng.random()}}, False)] * 3,
            ({"$set": {one: rng.random(), other: rng.random()}}, False),
            ({"$set": {one: rng.random()}, "$unset": {other: ""}}, False),
            ({"$unset": {one: ""}}, False),
            ({"$set": {"items.$[].note": str(rng.random()) * 10}}, True),
            ({"$push": {"items": _item(rng)}}, False),
            ([{"$set": {"seen": rng.random(), "items": {"$slice": ["$items", 3]}}}], True),
            ({"$set": {"pay": {"state": rng.randrange(2), "at": rng.random()}}}, True),
        ]
    )


def _what_matters(document):
    prices = [it.get("price") for it in document["items"]]
    return document.get("status"), document["pay"].get("state"), prices


_SEEDS = [0, *(pytest.param(it, marks=pytest.mark.soak) for it in range(1, 10))]


@pytest.mark.setting("MONGO_WATCH_UPDATES_OF")
@pytest.mark.parametrize("seed", _SEEDS)
def test_an_update_is_published_if_it_changes_a_watched_field(deploy, seed):
    """`MONGO_WATCH_UPDATES_OF` selects the updates that change one of the fields that it lists.

    The pre- and post-images of 200 random updates determine which updates must be published.
    """
    _compare_with_images(deploy, seed, MONGO_WATCH_UPDATES_OF="status,pay.state,items.price")


@pytest.mark.setting("MONGO_IGNORE_UPDATES_OF")
@pytest.mark.parametrize("seed", _SEEDS)
def test_an_update_is_dropped_if_it_changes_only_ignored_fields(deploy, seed):
    _compare_with_images(deploy, seed, MONGO_IGNORE_UPDATES_OF="statusText,seen,pay.at,items.note")


def _compare_with_images(deploy, seed, **settings):
    """Assert that the published updates are those whose pre- and post-images differ."""
    rng = random.Random(seed)
    deployment = deploy(collections=["users"], **settings)
    users = deployment.db.create_collection("users", changeStreamPreAndPostImages={"enabled": True})
    deployment.start_ready()
    users.insert_one({"_id": 1, "pay": {}, "items": [_item(rng) for _ in range(5)]})
    needed, in_doubt, needless, truncations = set(), set(), set(), 0
    with users.watch(full_document="required", full_document_before_change="required") as stream:
        for _ in range(200):
            update, rewrites = _update(rng)
            if users.update_one({"_id": 1}, update).modified_count:
                change = next(it for it in stream if it["operationType"] != "insert")
                before, after = change["fullDocumentBeforeChange"], change["fullDocument"]
                unchanged = in_doubt if rewrites else needless
                kind = unchanged if _what_matters(before) == _what_matters(after) else needed
                kind.add(change["_id"]["_data"])
                truncations += len(change.get("updateDescription", {}).get("truncatedArrays", ()))
    assert min(len(needed), len(needless), truncations) > 0

    users.insert_one({"_id": "last"})
    everything = deployment.oracle.everything
    wait_until(lambda: any(it.subject.endswith(".last") for it in everything()), what="the events")
    published = {json.loads(it.payload)["_id"]["_data"] for it in everything()[1:-1]}
    assert published - in_doubt == needed

    users.update_one({"_id": 1}, {"$set": {"seen": "stale", "items.0.note": "stale"}})
    assert deployment.run("verify").returncode == 0


def test_verify_still_compares_fields_whose_updates_are_not_ignored(deploy):
    """With `MONGO_IGNORE_UPDATES_OF=pay.at`, `mnc verify` tolerates differences only in `pay.at`.

    An update of the sibling field `pay.state` is missing from the stream, and must be reported.
    """
    deployment = deploy(collections=["users"], MONGO_IGNORE_UPDATES_OF="pay.at")
    deployment.start_ready(MONGO_IGNORE_UPDATES_OF="pay")
    deployment.db.users.insert_one({"_id": 1, "pay": {"state": 1}})
    deployment.db.users.update_one({}, {"$set": {"pay.state": 2}})
    deployment.db.users.insert_one({"_id": 2})
    assert "changed\t1" in deployment.run("verify").stdout
