"""A report about a field lasts until the setting is corrected or an operator dismisses it."""

import json

import pytest
from tests.support.leaks import CANARY
from tests.support.waiting import wait_until

from mnc.commands.cli import run

pytestmark = pytest.mark.short_timers("fields")


def _reports(connector):
    """Return the text of the reports by collection."""
    return {
        own["collection"].partition(".")[2]: str(it)
        for own in connector.get("/status").json()["collections"]
        for it in own.get("troubles", ())
        if it["code"] == "filter_ineffective"
    }


def _wait_for_reports(connector, *names):
    wait_until(lambda: _reports(connector).keys() == {*names}, timeout_s=90, what=f"only {names}")
    return _reports(connector)


def _wait_for_records(deployment, part, count=1):
    query = {f"fieldRecord.{part}.0": {"$exists": True}}
    checkpoints = deployment.db.cs_resume_tokens
    wait_until(lambda: checkpoints.count_documents(query) == count, timeout_s=90, what=part)


def test_a_rename_during_a_deploy_is_reported_until_it_is_dismissed(deploy, tmp_path):
    """Only a section hides the field. The record has neither values nor the other fields' names."""
    config = tmp_path / "mnc.toml"
    config.write_text('collections = [{match = "*s", mongo_exclude_fields = "ssn"}]')
    names = ["users", "admins", "guests"]
    deployment = deploy(collections=names, MNC_CONFIG=str(config))
    for name in names:
        deployment.db[name].insert_many({"ssn": CANARY, CANARY: 1} for _ in range(20))
    connector = deployment.start_ready()
    _wait_for_records(deployment, "common", 3)
    connector.terminate()
    for name in names:
        deployment.db[name].update_many({}, {"$rename": {"ssn": "taxId"}})
    connector = deployment.start_ready()
    reports = _wait_for_reports(connector, *names)
    assert "which now have taxId" in reports["users"]
    assert "`mnc dismiss COLLECTION --fields`" in reports["users"]
    assert CANARY not in str([*deployment.db.cs_resume_tokens.find()])

    assert deployment.run("dismiss", "users").stdout == ""  # without the option, only losses
    dismissed = deployment.run("dismiss", "*rs", "--fields")
    expected = "users: dismissed filter_ineffective for the field ssn of MONGO_EXCLUDE_FIELDS\n"
    assert (dismissed.returncode, dismissed.stdout) == (0, expected)
    _wait_for_reports(connector, "admins", "guests")
    connector.terminate()
    again = deployment.run("dismiss", "users", "admins", "--fields", "--json")
    assert "users has no report" in again.stderr
    assert json.loads(again.stdout) == {
        "collection": f"{deployment.db.name}.admins",
        "dismissed": "filter_ineffective",
        "setting": "MONGO_EXCLUDE_FIELDS",
        "field": "ssn",
    }
    assert _wait_for_reports(deployment.start_ready(), "guests")["guests"] == reports["guests"]
    checked = deployment.run("check", "--timeout", "60").stdout
    assert "\tguests: " in checked
    assert "which now have taxId" in checked
    assert deployment.run("dismiss", "--all", "--fields").returncode == 0
    assert "ssn" not in deployment.run("check", "--timeout", "60").stdout


def test_check_and_the_service_agree_that_a_first_match_or_a_dismissal_settles_a_rare_field(deploy):
    names = ["matched", "dismissed", "misspelt"]
    pipeline = json.dumps([{"$match": {"fullDocument.fraud": True}}])
    deployment = deploy(collections=names, MONGO_PIPELINE=pipeline, MONGO_WATCH_OPERATIONS="insert")
    for name in names:
        deployment.db[name].insert_one({})
    connector = deployment.start_ready()
    assert "$exists" in _wait_for_reports(connector, *names)["matched"]
    deployment.db.matched.insert_one({"fraud": True})
    deployment.db.matched.delete_one({"fraud": True})
    assert "field fraud of MONGO_PIPELINE" in deployment.run("dismiss", "dis*", "--fields").stdout
    _wait_for_reports(connector, "misspelt")
    findings = json.loads(deployment.run("check", "--json", "--timeout", "60").stdout)["findings"]
    codes = {
        name: it["code"] for it in findings for name in names if f"of {name} in" in it["found"]
    }
    assert codes == {"matched": "", "misspelt": "filter_ineffective"}


def test_check_reports_a_working_query_whose_common_field_was_renamed_since(deploy):
    deployment = deploy(
        collections=["cars"], MONGO_QUERY='{"kind": "car"}', MONGO_FULL_DOCUMENT="updateLookup"
    )
    connector = deployment.start_ready()
    deployment.db.cars.insert_many({"kind": "car"} for _ in range(20))
    _wait_for_records(deployment, "common")
    _wait_for_records(deployment, "proven")
    connector.terminate()
    deployment.db.cars.update_many({}, {"$rename": {"kind": "_t"}})
    assert "lack the field kind" in deployment.run("check", "--timeout", "60").stdout


@pytest.mark.parametrize("subject", [{}, {"NATS_SUBJECT": "{stream}.{collection}.{operation}.all"}])
def test_a_rename_in_new_documents_of_a_clustered_collection_is_reported(deploy, subject):
    """The natural order is that of the ids, so the lane's inserts have to reveal the rename."""
    deployment = deploy(collections=["users"], MONGO_EXCLUDE_FIELDS="ssn", **subject)
    by_id = {"key": {"_id": 1}, "unique": True}
    users = deployment.db.create_collection("users", clusteredIndex=by_id)
    users.insert_many({"_id": f"{end}.{it}", "ssn": CANARY} for end in "az" for it in range(20))
    connector = deployment.start_ready()
    _wait_for_records(deployment, "common")
    users.insert_many({"_id": f"m.{it}", "taxId": CANARY} for it in range(25))
    assert "which now have taxId" in _wait_for_reports(connector, "users")["users"]


@pytest.mark.parametrize(
    "arguments", [[], ["users", "--all"], ["users", "--worker", "a"], ["--discovery"]]
)
def test_dismissing_fields_needs_collections_and_nothing_about_losses(arguments, capsys):
    assert run(["dismiss", "--fields", *arguments]) == 2
    assert "--fields needs either" in capsys.readouterr().err
