"""`mnc up` upgrades its data to a newer MongoDB, or leaves it intact and explains the options."""

from contextlib import contextmanager

import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure
from tests.support.servers import FAIL_POINTS

from mnc.commands.embedded import folder
from mnc.commands.embedded.folder import UpgradeError, start_upgraded
from mnc.commands.embedded.programs import ServerNotFoundError, install
from mnc.commands.embedded.servers import start_mongod


@contextmanager
def _mongod(release, folder, *options):
    """Run a MongoDB version on a data folder, and kill it on exit to simulate a crash."""
    program = install(release) / "bin" / "mongod"
    server = start_mongod(folder, program=program, extra_args=options)
    try:
        with MongoClient(server.uri) as client:
            yield client
    finally:
        server.kill()


@pytest.fixture
def old_data(tmp_path):
    with _mongod("6.0", tmp_path) as client:
        client["mnc"]["users"].insert_one({"_id": "ada"})
    return tmp_path


def _use(release, monkeypatch):
    """Put a MongoDB version on PATH for `mnc up` to find."""
    monkeypatch.setenv("PATH", str(install(release) / "bin"))


@pytest.mark.nightly
@pytest.mark.parametrize("release", ["7.0", "8.0"])
def test_an_interrupted_mongodb_upgrade_is_completed_at_the_next_start(
    release, old_data, monkeypatch, capsys
):
    """`mnc up` upgrades the data of its embedded MongoDB one major version at a time.

    The test makes the step to 7.0 or 8.0 fail halfway. The next start must reach 8.0 and keep the
    documents.
    """
    if release == "8.0":
        _use("7.0", monkeypatch)
        start_upgraded(old_data, port=0).stop()
    with _mongod(release, old_data, *FAIL_POINTS) as client:
        client.admin.command("configureFailPoint", "failUpgrading", mode="alwaysOn")
        with pytest.raises(OperationFailure):
            client.admin.command("setFeatureCompatibilityVersion", release, confirm=True)
    _use("8.0", monkeypatch)
    server = start_upgraded(old_data, port=0)
    try:
        with MongoClient(server.uri) as client:
            assert client["mnc"]["users"].distinct("_id") == ["ada"]
            version = client.admin.command("getParameter", featureCompatibilityVersion=1)
            assert version["featureCompatibilityVersion"] == {"version": "8.0"}
    finally:
        server.kill()
    assert "to 8.0; an earlier version" in capsys.readouterr().err


@pytest.mark.nightly
def test_data_stays_intact_if_the_intermediate_mongodb_version_cannot_be_installed(
    old_data, monkeypatch
):
    """An upgrade from 6.0 to 8.0 needs 7.0. The error lists the workarounds."""

    def fail(_):
        raise ServerNotFoundError("MongoDB 7.0 can't be installed")

    _use("8.0", monkeypatch)
    monkeypatch.setattr(folder, "install", fail)
    with pytest.raises(UpgradeError) as failed:
        start_upgraded(old_data, port=0)
    for words in ("by MongoDB 6.0", "can't be installed", "mongod 7.0 on PATH", "--data-dir"):
        assert words in str(failed.value)
    with _mongod("6.0", old_data) as client:
        assert client["mnc"]["users"].distinct("_id") == ["ada"]


def test_data_from_a_newer_mongodb_is_rejected_with_both_versions_in_the_error(
    tmp_path, monkeypatch
):
    """A mongod on PATH may be older than the one that wrote the data."""
    with _mongod("7.0", tmp_path):
        pass
    _use("6.0", monkeypatch)
    with pytest.raises(
        UpgradeError, match=r"by MongoDB 7\.0, which .* can't open, because it is 6\.0"
    ):
        start_upgraded(tmp_path, port=0)
