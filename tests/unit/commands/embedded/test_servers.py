"""The servers, the data and the sample changes of `mnc up`."""

import random
from collections import Counter
from types import SimpleNamespace

import pytest
from pymongo.errors import AutoReconnect, OperationFailure

from mnc.commands.embedded.demo import sample_changes
from mnc.commands.embedded.folder import open_data_folder
from mnc.commands.embedded.servers import configure
from mnc.errors import ConfigError

_ADDRESS = "127.0.0.1:27017"
_DONE = {"ok": 1.0}
_NOT_YET_INITIALIZED = OperationFailure("no replset config has been received", 94)
_ALREADY_INITIALIZED = OperationFailure("already initialized", 23)


def _config(host, version):
    return {"config": {"_id": "mnc", "version": version, "members": [{"_id": 0, "host": host}]}}


_OLD_PORT = _config("127.0.0.1:1", 1)


@pytest.mark.parametrize(
    "answers",
    [
        [_NOT_YET_INITIALIZED, _DONE, _config(_ADDRESS, 1)],
        [_NOT_YET_INITIALIZED, _ALREADY_INITIALIZED, _config(_ADDRESS, 1)],
        [_NOT_YET_INITIALIZED, AutoReconnect(), AutoReconnect(), _config(_ADDRESS, 1)],
        [_NOT_YET_INITIALIZED, AutoReconnect(), _OLD_PORT, _DONE, _config(_ADDRESS, 2)],
    ],
    ids=["new", "starting", "closing connections", "starting on another port"],
)
def test_replica_set_configuration_is_retried_until_mongod_confirms_it(answers):
    """`mnc up` starts a local mongod and initiates a replica set on it.

    A mongod that has just started may drop connections or wrongly report that it has no
    configuration.
    """
    left = iter(answers)
    sent = []

    def command(name, *_, **__):
        sent.append(name)
        answer = next(left)
        if isinstance(answer, Exception):
            raise answer
        return answer

    client = SimpleNamespace(admin=SimpleNamespace(command=command))
    while not configure(client, "mnc", _ADDRESS):
        pass
    assert list(left) == []
    assert ("replSetReconfig" in sent) == (_OLD_PORT in answers)


def fill(folder):
    """Create the files that mongod and nats-server would leave behind."""
    for data_dir in (folder.mongod_dir, folder.nats_dir):
        data_dir.mkdir()
        (data_dir / "data").touch()
    folder.log_path.touch()


def test_reset_removes_the_data(tmp_path):
    """`mnc up --reset` deletes the log and the data of the local MongoDB and NATS servers.

    Without `--reset`, the data is kept between runs.
    """
    with open_data_folder(tmp_path, reset=False) as folder:
        fill(folder)
    with open_data_folder(tmp_path, reset=False) as folder:
        assert (folder.mongod_dir / "data").exists()
    with open_data_folder(tmp_path, reset=True) as folder:
        assert not folder.mongod_dir.exists()
        assert not folder.nats_dir.exists()
        assert not folder.log_path.exists()
        assert (folder.path / ".gitignore").read_text() == "*\n"


@pytest.mark.parametrize("reset", [False, True])
def test_a_non_empty_data_folder_that_mnc_did_not_create_is_rejected(tmp_path, *, reset):
    """`mnc up --data-dir` leaves the contents of such a folder untouched, even with `--reset`."""
    (tmp_path / "mongod").mkdir()
    with pytest.raises(ConfigError) as refused, open_data_folder(tmp_path, reset=reset):
        raise AssertionError
    assert refused.value.setting == "--data-dir"
    assert [path.name for path in tmp_path.iterdir()] == ["mongod"]


def test_a_data_folder_path_that_is_a_file_is_rejected(tmp_path):
    """The user gets a readable configuration error."""
    (tmp_path / "file").touch()
    with (
        pytest.raises(ConfigError, match="can't use"),
        open_data_folder(tmp_path / "file", reset=False),
    ):
        raise AssertionError


class _Collection:
    """A fake collection that stores documents and counts writes by operation."""

    def __init__(self):
        self.documents = {}
        self.changes = Counter()

    def distinct(self, _):
        return list(self.documents)

    def insert_one(self, document):
        self.changes["insert"] += 1
        number = self.changes["insert"]
        self.documents[number] = document
        return SimpleNamespace(inserted_id=number)

    def update_one(self, changed, operators):
        self.changes["update"] += 1
        self.documents[changed["_id"]].update(operators)

    def replace_one(self, changed, document):
        self.changes["replace"] += 1
        self.documents[changed["_id"]].update(document)

    def delete_one(self, changed):
        self.changes["delete"] += 1
        del self.documents[changed["_id"]]


def test_the_demo_workload_uses_every_operation_and_keeps_collections_small():
    """The demo may run for days. The same seed produces the same documents."""
    runs = []
    for _ in range(2):
        database = {"users": _Collection(), "movies": _Collection()}
        changes = sample_changes(database, list(database), random.Random(1))
        for _ in range(200):
            next(changes)
        assert [len(it.changes) for it in database.values()] == [4, 4]
        for _ in range(5000):
            next(changes)
        assert all(len(it.documents) < 100 for it in database.values())
        runs.append([it.documents for it in database.values()])
    assert runs[0] == runs[1]
