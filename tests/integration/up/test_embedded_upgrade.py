"""The data of `mnc up` survives each change of MongoDB, or is left alone, with the way out."""

from contextlib import contextmanager

import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure
from tests.support.servers import FAIL_POINTS

from mnc.embedded import folder
from mnc.embedded.folder import UpgradeError, start_upgraded
from mnc.embedded.programs import ServerNotFoundError, install
from mnc.embedded.servers import start_mongod


@contextmanager
def _mongod(release, folder, *options):
    """Run a release on a folder; it is killed at the end, as when the power fails."""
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
    """Let `mnc up` find a release on PATH."""
    monkeypatch.setenv("PATH", str(install(release) / "bin"))


@pytest.mark.parametrize("release", ["7.0", "8.0"])
def test_an_interrupted_upgrade_goes_on(release, old_data, monkeypatch, capsys):
    """Data that is between two releases becomes that of the newest, with its documents."""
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


def test_data_stays_without_a_network(old_data, monkeypatch):
    """If the release between can't be had, the error names ways out, and nothing is lost."""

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


def test_an_older_mongodb_leaves_data_alone(tmp_path, monkeypatch):
    """A mongod on PATH may be older than the one that wrote the data."""
    with _mongod("7.0", tmp_path):
        pass
    _use("6.0", monkeypatch)
    with pytest.raises(
        UpgradeError, match=r"by MongoDB 7\.0, which .* can't open, because it is 6\.0"
    ):
        start_upgraded(tmp_path, port=0)
