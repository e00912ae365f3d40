"""Collections of several databases of one MongoDB, on real servers."""

import pytest
from tests.integration.checking import run_check


@pytest.fixture
def deployment(deploy):
    made = deploy(collections=["users"])
    made.settings["MONGO_WATCH_COLLECTIONS"] = f"users,{made.database}_crm.users"
    yield made
    made.client.drop_database(f"{made.database}_crm")


def test_a_database_that_does_not_exist_is_told(deployment):
    """Who writes a name with a dot and means no database is told how it is written."""
    wanted = f"{deployment.database}.{deployment.database}_crm.NAME"
    checked = run_check(deployment.settings, "--json")
    assert checked.level("MongoDB", "other databases") == "warning"
    assert wanted in checked.text("MongoDB", "other databases")
    connector = deployment.start_ready()
    [line] = connector.wait_for_log("mongo.database_missing")
    assert line["database"] == f"{deployment.database}_crm"
    assert wanted in line["remedy"]


def test_an_entry_that_means_something_else_is_told(deployment):
    """An instance that would capture nothing isn't ready, until what was written exists."""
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


def test_a_database_in_other_capitals_is_told(deployment):
    """Both names look right, and MongoDB has room for only one of them."""
    written = f"{deployment.database}_CRM"
    deployment.client[f"{deployment.database}_crm"]["users"].insert_one({})
    deployment.settings["MONGO_WATCH_COLLECTIONS"] = f"users,{written}.users"
    remedy = f"write {deployment.database}_crm"
    assert remedy in run_check(deployment.settings, "--json").text("MongoDB", "collections")
    deployment.start().wait_not_ready(remedy, timeout_s=10)


@pytest.mark.parametrize(
    ("options", "kind"),
    [({"viewOn": "others"}, "a view"), ({"timeseries": {"timeField": "at"}}, "a time series")],
)
def test_what_replaces_a_collection_is_told(deployment, tmp_path, options, kind):
    """MongoDB doesn't report that its name belongs to a view or a time series now."""
    connector = deployment.start_ready()
    deployment.db["users"].insert_one({})
    deployment.db["users"].rename("old_users")
    deployment.db.create_collection("users", **options)
    connector.wait_not_ready(f"users is {kind}", timeout_s=20)
    verified = deployment.run("verify", "users", "--state-dir", str(tmp_path / "verify"))
    assert f"users is {kind}" in verified.stderr
    deployment.db["users"].drop()
    connector.wait_ready(timeout_s=20)
