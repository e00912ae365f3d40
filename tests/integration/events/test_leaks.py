"""No command publishes or shows documents with settings that would leak a hidden field."""

from tests.support.jetstream import read_messages
from tests.support.released import LAST_RELEASE, released_version
from tests.support.waiting import wait_until

_SECTION = '[[collections]]\nmatch = "users"\nmongo_exclude_fields = ["ssn"]\n'


def _with_file(deploy, path, text):
    path.write_text(text)
    return deploy(collections=(), MONGO_WATCH_COLLECTIONS="", MNC_CONFIG=str(path))


def _subjects(deployment):
    return [message.subject.partition(".")[2] for message in deployment.oracle.everything()]


def test_each_command_exits_and_the_printed_setting_hides_the_field_in_backups(deploy, tmp_path):
    path, watched = tmp_path / "mnc.toml", 'mongo_watch_collections = "*"\n'
    deployment, correction = _with_file(deploy, path, watched + _SECTION), _SECTION.split("\n")[2]
    deployment.db.users.insert_one({"_id": 1, "ssn": "secret"})
    for command in ("config", "check", "preview", "serve"):
        done = deployment.run(command)
        assert (done.returncode, done.stdout) == (2, "")
        assert f"write {correction} at the top level" in done.stderr
    path.write_text(f"{watched}{correction}\n{_SECTION}")
    deployment.start_ready()
    for stage in ("$merge", "$out"):
        deployment.db.users.aggregate([{stage: "backup"}])

    wait_until(lambda: len(_subjects(deployment)) == 5, what="an insert, a rename and its snapshot")
    messages = read_messages(deployment.nats_url, deployment.stream)
    assert not any(b"secret" in message.payload for message in messages)


def test_a_reload_that_would_leak_keeps_the_previous_settings(deploy, tmp_path):
    path = tmp_path / "mnc.toml"
    deployment = _with_file(deploy, path, f'mongo_watch_collections = "users"\n{_SECTION}')
    connector = deployment.start_ready()
    path.write_text(f'mongo_watch_collections = "*"\n{_SECTION}')
    assert "the glob * hides less" in connector.wait_for_log("settings.refused")[0]["error"]
    assert [lane["collection"] for lane in connector.collections()] == [
        f"{deployment.database}.users"
    ]


def test_check_and_preview_reject_what_only_an_existing_collection_shows(deploy):
    deployment = deploy(collections=(), MONGO_WATCH_COLLECTIONS="*,!Audit")
    deployment.db.audit.insert_one({})
    checked, previewed = deployment.run("check"), deployment.run("preview")
    assert (checked.returncode, previewed.returncode, previewed.stdout) == (1, 2, "")
    assert "problem\tMongoDB\tleaks\t!Audit" in checked.stdout


def test_only_hiding_a_field_takes_a_snapshot_and_neither_an_upgrade_nor_a_rollback(deploy):
    settings = {
        "MONGO_SNAPSHOT": "when_needed",
        "MONGO_EXCLUDE_FIELDS": "phone",
        "MONGO_PIPELINE": '[{"$set": {"fullDocument.password": null}}]',
    }
    deployment, old = deploy(collections=("users",), **settings), released_version(LAST_RELEASE)
    users = deployment.db.users
    users.insert_one({"ssn": "secret"})

    def run(**own):
        """Run an instance until it has published a change; return the documents of snapshots."""
        connector = deployment.start_ready(**own)
        wait_until(lambda: connector.collections()[0]["state"] == "capturing", what="no snapshot")
        last = users.insert_one({}).inserted_id
        wait_until(lambda: str(last) in _subjects(deployment)[-1], what="the insert")
        assert connector.terminate() == 0
        users.delete_one({"_id": last})
        return [it.payload for it in deployment.oracle.everything() if ".read." in it.subject]

    assert [len(run(**version)) for version in (old, {}, old, {})] == [1] * 4
    before, after = run(MONGO_PIPELINE='[{"$set": {"fullDocument.ssn": null}}]')
    assert (b"secret" in before, b"secret" in after) == (True, False)
