"""Watching collections in several databases of one MongoDB deployment, on real servers."""

import pytest
from tests.integration.checking import run_check
from tests.support.soak import variants


@pytest.fixture
def deployment(deploy):
    made = deploy(collections=["users"])
    made.settings["MONGO_WATCH_COLLECTIONS"] = f"users,{made.database}_crm.users"
    yield made
    made.client.drop_database(f"{made.database}_crm")


def test_a_watched_database_that_does_not_exist_causes_a_warning(deployment):
    """In MONGO_WATCH_COLLECTIONS, `crm.users` means the collection `users` in the database `crm`.

    If there is no such database, the user may have meant a collection with a dot in its name. The
    warning shows how to write that, for example `shop.crm.users`.
    """
    wanted = f"{deployment.database}.{deployment.database}_crm.NAME"
    checked = run_check(deployment.settings, "--json")
    assert checked.level("MongoDB", "other databases") == "warning"
    assert wanted in checked.text("MongoDB", "other databases")
    connector = deployment.start_ready()
    [line] = connector.wait_for_log("mongo.database_missing")
    assert line["database"] == f"{deployment.database}_crm"
    assert wanted in line["remedy"]


def test_a_dotted_collection_name_that_is_parsed_as_another_database_is_reported(deployment):
    """The user watches `fs.files`, meaning the collection of that name in the default database.

    mnc reads the entry as the collection `files` in the database `fs`. While only the former
    exists, the instance isn't ready, and suggests writing `<database>.fs.files`.
    """
    remedy = f"write {deployment.database}.fs.files"
    deployment.db["fs.files"].insert_one({})
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = "users,fs.files"
    assert remedy in run_check(deployment.settings, "--json").text("MongoDB", "collections")
    connector = deployment.start()
    connector.wait_not_ready(remedy, timeout_s=10)
    assert connector.wait_for_log("settings.misread")[0]["remedy"] == remedy
    assert [it["remedy"] for it in connector.get("/status").json()["troubles"]] == [remedy]
    deployment.client["fs"]["files"].insert_one({})
    try:
        connector.wait_ready()
    finally:
        deployment.client.drop_database("fs")


def test_a_database_name_in_the_wrong_letter_case_is_reported(deployment):
    """MongoDB forbids database names that differ only in case, so the name could never match."""
    written = f"{deployment.database}_CRM"
    deployment.client[f"{deployment.database}_crm"]["users"].insert_one({})
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = f"users,{written}.users"
    remedy = f"write {deployment.database}_crm"
    assert remedy in run_check(deployment.settings, "--json").text("MongoDB", "collections")
    deployment.start().wait_not_ready(remedy, timeout_s=10)


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({"viewOn": "others"}, "a view"),
        *variants(({"timeseries": {"timeField": "at"}}, "a time series")),
    ],
)
def test_a_collection_replaced_by_a_view_or_time_series_is_reported(
    deployment, tmp_path, options, kind
):
    """MongoDB raises no error in this case, so mnc has to detect the replacement itself."""
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({})
    deployment.db["users"].rename("old_users")
    deployment.db.create_collection("users", **options)
    connector.wait_not_ready(f"users is {kind}", timeout_s=20)
    verified = deployment.run("verify", "users", "--state-dir", str(tmp_path / "verify"))
    assert f"users is {kind}" in verified.stderr
    deployment.db["users"].drop()
    connector.wait_ready(timeout_s=20)
